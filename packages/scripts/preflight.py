"""The check with which the packages refuse an installation, before they stop or change anything.

Usage: preflight.py OLDEST_RELEASE

The build embeds this program in preinst and %pre, which run before the package is unpacked. It may therefore
import only the standard library, and must work with Python 3.9 and with the API of every release.

Invariants:
- Only a running agent causes a refusal. A node that is down, or was never heard, has no version.
- An agent that does not respond is judged by the installed version, so that a hung one can be replaced.
- A process of another user than root never causes a refusal.
"""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import Any

REFUSED = 3  # The exit code. Python itself exits with 1 or 2.
SOCKET = "/run/kagemusha/agent.sock"
INSTALLATION = Path("/opt/kagemusha")
TIMEOUT_S = 5.0

_NBDKIT = re.compile(r"[^\0]*nbdkit\0-s\0-P\0[^\0]*/mirror/([^/\0]+)/pid(?:-[^/\0]*)?\0(?:.*\0)?exportname=")
_RECORD = re.compile(r".*/mirror/\.record/([^/]+)/([^/]+)/record")

OLD_AGENTS = """\
This package cannot work beside an agent that is older than {oldest}:
{agents}
Upgrade the cluster in one of two ways:
  1. Upgrade every node and worker to {oldest}, one at a time. Then install this package.
  2. Run `systemctl stop kagemusha` on ALL nodes and workers, install this package on all of them, and
     only then start the agents. If a node is older than 0.3.0, first stop the services and reboot.
First read "Upgrade an older cluster" in this package's manual, which lists the actions that your release
needs. Unpack the package with `dpkg-deb --extract FILE new` or `rpm2cpio FILE | cpio -idD new`, and open
new/usr/share/doc/kagemusha/docs/how-to/upgrade.md."""
NBDKIT = """\
nbdkit (process {pid}), which release 0.1.0 or 0.2.0 started, serves the mirror {tag}.
If release 0.3.0 or later is installed, its running agent replaces that server:
  kage mirror pause {tag} THIS_NODE; sleep 10; kage mirror resume {tag} THIS_NODE
Otherwise, stop the services, run `systemctl disable kagemusha` on every node, and reboot the nodes."""
RECORDER = """\
A block recorder is recording the writes to the mirror {tag} that {node} has missed.
Start the installed agent if it is stopped. Then bring {node} back, and wait until `kage mirror status`
shows its replica in sync. If {node} cannot return, remove fast_resync from the mirror with
`kage config edit`, which ends the recording. Do not kill the recorder."""


def is_older(version: str, oldest: str) -> bool:
    """Return whether `version` is known to precede the release `oldest` and its development builds."""
    release, minimum = ([int(number) for number in _major_minor(text)] for text in (version, oldest))
    return bool(release) and release < minimum


def _major_minor(version: str) -> tuple[str, ...]:
    match = re.match(r"(\d+)\.(\d+)", version)
    return match.groups() if match else ()


def call_agent(path: str) -> Any:
    """Return the agent's response to a GET, or None if the request fails."""
    with closing(HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(TIMEOUT_S)
        try:
            connection.sock.connect(SOCKET)
            connection.request("GET", path)
            response: HTTPResponse = connection.getresponse()
            return json.load(response) if response.status == 200 else None
        except (OSError, HTTPException, ValueError):
            return None


def is_agent_running() -> bool:
    """Return whether an agent listens on its socket, or systemd is starting or restarting one."""
    with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
        probe.setblocking(False)
        with suppress(BlockingIOError):  # The backlog of a hung agent may be full.
            probe.connect(SOCKET)
        return True
    if not Path("/run/systemd/system").is_dir():
        return False
    argv = ("systemctl", "is-active", "kagemusha.service")
    state = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False).stdout
    return state.strip() in {"active", "activating", "reloading", "deactivating"}


def installed_version() -> str:
    """Return the version of the installed package, or "" if there is none."""
    for libraries in (
        "lib/kagemusha",
        "lib/python*/site-packages",
    ):  # The second is that of 0.8.0 and earlier.
        for path in INSTALLATION.glob(f"{libraries}/kagemusha-*.dist-info"):
            return path.stem.partition("-")[2]
    return ""


def find_old_agents(oldest: str) -> list[str]:
    """Return a sentence about each running agent that is older than the release `oldest`."""
    status = call_agent("/v1/status")
    if status is None:
        version = installed_version()
        if is_older(version, oldest) and is_agent_running():
            return [f"this node runs {version}, and its agent does not respond"]
        return []
    versions = {node["name"]: node["version"] for node in status["nodes"] if node["standing"] == "alive"}
    versions[status["node"]] = status["version"]
    return [
        f"{name} runs {version}" for name, version in sorted(versions.items()) if is_older(version, oldest)
    ]


def _describe_process(process: Path) -> Iterator[str]:
    """Yield the refusal that a process causes, if any. Raise `OSError` if the process has exited."""
    name = (process / "comm").read_bytes().rstrip(b"\n")
    if name not in {b"nbdkit", b"kage-recorder", b"kage-copier"}:
        return
    if not re.search(rb"(?m)^Uid:\t0\t", (process / "status").read_bytes()):
        return
    if name == b"nbdkit":
        if match := _NBDKIT.match(os.fsdecode((process / "cmdline").read_bytes())):
            yield NBDKIT.format(pid=process.name, tag=match[1])
        return
    # A healthy mirror has an idle recorder as a spare. Only one that is recording has a record open.
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            if match := _RECORD.fullmatch(str(descriptor.readlink())):
                yield RECORDER.format(tag=match[1], node=match[2])


def find_mirror_processes() -> list[str]:
    """Return a refusal for each nbdkit of a mirror, and for each recording."""
    refusals = set[str]()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            refusals.update(_describe_process(process))
    return sorted(refusals)


def main(oldest: str) -> int:
    """Print the reasons to refuse the installation, and return the exit code."""
    refusals = find_mirror_processes()
    if agents := find_old_agents(oldest):
        listed = "\n".join(f"  - {agent}" for agent in agents)
        refusals.insert(0, OLD_AGENTS.format(oldest=oldest, agents=listed))
    if not refusals:
        return 0
    text = "\n".join(["ERROR: the package was not installed. No agent or service was stopped.", *refusals])
    sys.stderr.writelines(f"kagemusha: {line}\n" for line in text.splitlines())
    return REFUSED


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
