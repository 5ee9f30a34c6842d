"""Describes the effect of `--check`, and plans the change of a protected unit's health check to it.

Invariants:
- A key that a URL cannot express, such as `interval`, is kept unless the new type of check has no use for it.
- The check changes only while the unit runs, so that its owner can try it first.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Any

from agent.config.toml.editor import TomlEditor
from agent.core.text.phrases import message
from agent.guided.steps import Step, StepError
from agent.protect.cluster import Cluster
from agent.protect.inspection.discovery import Discovery
from agent.protect.inspection.engines import find_engine
from agent.system.processes import procfs
from agent.terminal.sentences import Sentence
from recovery_kits.linux import sockets

_DEFAULT_PORTS = {"http": 80, "https": 443}
_URL_KEYS = ("check", "address", "port", "path", "command")
_HTTP_KEYS = ("host", "body", "status", "expect")


def plan_steps(cluster: Cluster, name: str, unit: str | None, wanted: Mapping[str, Any] | None) -> list[Step]:
    """Return the step that gives the protected `unit` the check `wanted`, unless it already has it."""
    resources = cluster.resources("systemd", of=name)
    found = next(((tag, table) for _, tag, table in resources if table.get("unit") == unit), None)
    if wanted is None or found is None:
        return []
    tag, table = found
    if "health-check" in table and _find_target(table["health-check"]) == _find_target(wanted):
        return []
    if (view := cluster.view(name)) is None or view.owner is None:
        text = Sentence(message("mistake-check-stopped", unit=table["unit"], name=name))
        raise StepError(text, Sentence(message("hint-edit")), field="check")
    edit = partial(_with_check, name=name, tag=tag, wanted=wanted)
    summary = Sentence(message("step-check", url=str(cluster.options.check), unit=table["unit"]))
    return [Step(summary, partial(cluster.change, edit))]


def describe_effect(cluster: Cluster, discovery: Discovery) -> list[str]:
    """Return which unit a failed check restarts, and how to choose the named service that has the port."""
    unit = discovery.checked
    check = discovery.check
    if unit is None or check is None:
        return []
    table = next((table for _, _, table in cluster.resources("systemd") if table.get("unit") == unit), {})
    url = str(cluster.options.check)
    if table.get("local_recovery", True) and table.get("max_recoveries") != 0:
        effect = message("note-check-restarts", url=url, unit=unit)
    else:
        effect = message("note-check-fails", url=url, unit=unit)
    notes: list[str] = [Sentence(effect, "check")]
    port = int(str(check["port"]))
    # Only these can be chosen, because a database has its own check.
    services = [name for name in discovery.named if name.endswith(".service") and not find_engine(name)]
    owners = _find_port_owners(services, str(check.get("address", "127.0.0.1")), port)
    if owners and unit not in owners:
        notes.append(Sentence(message("note-check-port", port=port, unit=owners[0]), "check"))
    return notes


def _find_port_owners(units: list[str], address: str, port: int) -> list[str]:
    """Return those of `units` whose processes accept the connections to a local address and port."""
    inodes = {
        listener.inode
        for listener in sockets.tcp_listeners()
        if listener.port == port
        and (listener.address == address or ip_address(listener.address).is_unspecified)
    }
    return [unit for unit in units if inodes and inodes & sockets.socket_inodes(_list_processes(unit))]


def _list_processes(unit: str) -> list[int]:
    pids = list[int]()
    for pid in procfs.list_pids():
        with suppress(OSError):  # The process has exited.
            if procfs.is_in_units(pid, [unit]):
                pids.append(pid)
    return pids


def _find_target(keys: Mapping[str, Any]) -> tuple[object, ...]:
    """Return the type, address, port and path of a check, with their defaults."""
    kind = keys.get("check", "command" if "command" in keys else "http")
    port = keys.get("port", _DEFAULT_PORTS.get("https" if "tls_authority" in keys else kind))
    return kind, keys.get("address", "127.0.0.1"), port, keys.get("path", "/")


def _with_check(text: str, *, name: str, tag: str, wanted: Mapping[str, Any]) -> str:
    editor = TomlEditor(text)
    path = ("hierarchy", name, "resource", tag, "health-check")
    present = list(editor.values["hierarchy"][name]["resource"][tag].get("health-check", ()))
    for key, value in wanted.items():
        editor.set((*path, key), value)
    replaced = _URL_KEYS + (_HTTP_KEYS if wanted["check"] == "tcp" else ())
    for key in present:
        if key in replaced and key not in wanted:
            editor.delete((*path, key))
    return editor.text()
