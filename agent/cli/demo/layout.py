"""The demo's private directory, its ports and its cluster configuration."""

import errno
import json
import os
import shutil
import socket
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from agent.cli.demo import service
from agent.comm import keys
from agent.mock.errors import MockError

NODES = ("node-1", "node-2", "node-3")
HIERARCHY = "counter"
_NETWORKS = {"primary": "127.0.0", "secondary": "127.0.1"}
NODE_ADDRESSES = tuple(f"{net}.{number}" for net in _NETWORKS.values() for number in range(1, len(NODES) + 1))
_LONGEST_SOCKET = "node-1/run-console/agent.sock.temporary"  # This leaves room for a temporary name.
_PORT_ATTEMPTS = 100

_CONFIG = """\
# The cluster of `kage demo`. A real cluster lists the addresses of its instances instead.
[cluster]
name = "demo"
key_file = {key_file}
port = {port}

{comm_paths}
# A real node reboots if it loses quorum. The demo ignores this table, and restarts only the node's processes.
[self_fence]
command = ["/bin/false"]

[hierarchy.{hierarchy}]
nodes = {nodes}

[hierarchy.{hierarchy}.resource.http-server]
kit = "generic"
id = {directory}
info = {python}
restore = {script}
remove = {script}
quick_check = {script}
recover = {script}
check_interval = "2s"
"""


def create_directory() -> Path:
    """Create a private temporary directory that can hold the agents' Unix sockets.

    The path of a socket is limited to 107 bytes, and some filesystems support neither sockets nor
    permissions. If TMPDIR is unsuitable, the usual temporary directories are tried.
    """
    problems = []
    for parent in dict.fromkeys((os.environ.get("TMPDIR") or "/tmp", "/tmp", "/var/tmp", "/dev/shm")):  # noqa: S108
        try:
            with ExitStack() as undo:
                directory = Path(tempfile.mkdtemp(prefix="kage-demo-", dir=parent)).resolve()
                undo.callback(shutil.rmtree, directory)
                _require_suitable(directory)
                undo.pop_all()
                return directory
        except OSError as error:
            problems.append(f"{parent}: {error.strerror or error}")
    raise MockError(
        f"cannot create the demo's temporary directory ({'; '.join(problems)})",
        "set TMPDIR to a writable directory with a short path",
    )


def _require_suitable(directory: Path) -> None:
    if directory.stat().st_mode & 0o077:
        raise OSError("the filesystem does not support permissions")
    if not str(directory).isprintable():
        raise OSError("the path cannot be written in a configuration file")
    probe = directory / ("s" * len(_LONGEST_SOCKET))
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(probe))
    probe.unlink()


def reserve_ports(stack: ExitStack, addresses: tuple[str, ...], count: int = 1) -> int:
    """Reserve `count` consecutive free ports on all `addresses` until `stack` closes, and return the first.

    A socket that is bound but does not listen keeps other demos and outgoing connections off its port, even
    while the port's server is down. The server can still bind the port, because both set SO_REUSEADDR.
    """
    for _ in range(_PORT_ATTEMPTS):
        try:
            with ExitStack() as attempt:
                first = _reserve(attempt, addresses[0], 0)
                for address, port in [(a, p) for a in addresses for p in range(first, first + count)][1:]:
                    _reserve(attempt, address, port)
                stack.enter_context(attempt.pop_all())
                return first
        except OverflowError:  # The range extends beyond the last port.
            continue
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise MockError(
                    f"cannot bind the loopback addresses {', '.join(addresses)}: {error.strerror}",
                    "check that the interface lo is up and has the address 127.0.0.1/8",
                ) from error
    raise MockError("cannot find a free port on the loopback interface")


def _reserve(stack: ExitStack, address: str, port: int) -> int:
    tcp = stack.enter_context(socket.socket())
    tcp.bind((address, port))
    tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # After the bind, which must be exclusive.
    bound: int = tcp.getsockname()[1]
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((address, bound))
    return bound


def write_files(directory: Path, cluster_port: int, service_port: int) -> None:
    """Write the cluster key, the service, and each node's copy of the configuration."""
    keys.generate(directory / "cluster.key")
    shutil.copyfile(service.__file__, directory / "service.py")
    (directory / service.PORT_FILE).write_text(str(service_port))
    comm_paths = [
        f"[comm_path.{name}]\npriority = {priority}\n"
        + "".join(f'{node} = "{network}.{number}"\n' for number, node in enumerate(NODES, 1))
        for priority, (name, network) in enumerate(_NETWORKS.items(), 1)
    ]
    paths = {
        "key_file": directory / "cluster.key",
        "directory": directory,
        "python": sys.executable,
        "script": _install_script(directory),
    }
    text = _CONFIG.format(
        port=cluster_port,
        comm_paths="\n".join(comm_paths),
        hierarchy=HIERARCHY,
        nodes=json.dumps(NODES),
        **{name: json.dumps(str(path), ensure_ascii=False) for name, path in paths.items()},
    )
    for node in NODES:
        (directory / node / "cluster.toml").write_text(text, encoding="utf-8")


def _install_script(directory: Path) -> Path:
    """Return the path of an executable control script.

    A private copy is preferred, because the readiness check reports a script that other users can modify. On
    a filesystem that is mounted with noexec, the script in the package is used.
    """
    packaged = Path(__file__).with_name("control.sh")
    copy = Path(shutil.copyfile(packaged, directory / packaged.name))
    with suppress(PermissionError):
        copy.chmod(0o700)
    for script in (copy, packaged):
        if os.access(script, os.X_OK):
            return script
    raise MockError(
        f"neither {copy} nor {packaged} can be executed",
        "set TMPDIR to a directory on a filesystem that is not mounted with noexec",
    )
