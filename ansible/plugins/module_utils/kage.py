"""Runs `kage` for the collection's modules. The nodes' system Python may be as old as 3.9."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ansible.module_utils.basic import AnsibleModule

CONFIG = Path("/etc/kagemusha/cluster.toml")
OK, REFUSED, INVALID, NO_AGENT, TIMED_OUT = range(5)  # The exit codes of `kage`.
# A command would otherwise inherit the terminal of SSH, and could wait there for an answer. Ansible's own
# remedy, a pipe with data, fails with EPIPE if the command exits before the data is written.
WITHOUT_INPUT = ("/bin/sh", "-c", 'exec "$@" </dev/null', "sh")


class Result(NamedTuple):
    """The exit code of a command, the JSON documents that it printed, and its error output."""

    code: int
    documents: list[Any]
    error: str


def run(module: AnsibleModule, *arguments: str, codes: Collection[int] = (OK,)) -> Result:
    """Run `kage --json`, and fail the module with its message unless it exits with one of `codes`."""
    argv = [*WITHOUT_INPUT, module.get_bin_path("kage", required=True), "--json", *arguments]
    code, output, error = module.run_command(argv, expand_user_and_vars=False)
    result = Result(code, list(_decode(output)), error.strip())
    if code not in codes:
        module.fail_json(msg=f"kage {arguments[0]}: {explain(result)}", rc=code)
    return result


def read_status(module: AnsibleModule) -> dict[str, Any] | None:
    """Return the cluster's status, or None if the agent does not respond."""
    result = run(module, "status", codes=(OK, REFUSED, NO_AGENT))
    return None if result.code == NO_AGENT or not result.documents else result.documents[-1]


def find_absent_nodes(status: dict[str, Any]) -> list[str]:
    """Return the nodes whose agents do not respond to the reporting node."""
    return [node["name"] for node in status["nodes"] if node["standing"] not in {"self", "alive"}]


def explain(result: Result) -> str:
    """Return the reason for a failure. With `--json`, some commands give it only in their report."""
    report = result.documents[-1] if result.documents else {}
    text = (report.get("refused") or report.get("text")) if isinstance(report, dict) else ""
    return result.error or text or f"exit code {result.code}"


def describe_standby(standby: dict[str, Any]) -> str:
    """Return why a standby in the report of `kage ready` is not ready."""
    reasons = [f"{item['problem']} ({item['remedy']})" for item in standby["shortfalls"]]
    return f"{standby['node']} is not ready: {'; '.join(reasons) or standby['why_unknown']}"


def _decode(output: str) -> Iterator[Any]:
    decoder, rest = json.JSONDecoder(), output.strip()
    while rest:
        document, end = decoder.raw_decode(rest)
        yield document
        rest = rest[end:].lstrip()
