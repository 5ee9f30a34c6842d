"""The background process that offers the invitation of `kage init` until every other node has joined.

`kage init` returns at once, because the other hosts may be unreachable until `kage aws setup` has run. The
invitation is in a file in the agent's runtime directory, so that a repeated `kage init` can show it again.
The process holds a lock on that file, which is its standard input.

A node whose name `kage init` derived from its address gets the name of its host when that host joins. The
node is renamed before the files are sent, and gets its former name back if the host declines them.

Invariants:
- An invitation is valid only while its file exists and is locked, and for at most `VALID_S`.
- Each node can join with it once.
- A host whose release is too old for the cluster gets no files, and causes no change.
- A node is renamed only while no other host has the configuration and the configuration defines no resource,
  so no vote has been granted under the former name.
"""

import fcntl
import logging
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

import msgspec

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.comm.keys import KeyFileError
from agent.config.errors import ConfigError
from agent.config.load import parse, read_text
from agent.config.model import Config
from agent.core.enums import PeerStanding
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from agent.decoding import decode_json
from agent.guided.conventions import default_node_name, is_usable_host_name
from agent.guided.steps import StepError
from agent.provision import units
from agent.provision.exchange.invite import RETRY_INTERVAL_S, describe_error, request_host_name, send_bundle
from agent.provision.exchange.join_protocol import Invitation
from agent.provision.node_paths import NodePaths
from agent.system.addresses import is_local
from agent.system.files.atomic_file import replace_file
from agent.system.files.instance_lock import DirectoryInUseError, lock_directories
from agent.system.imports import complete_imports
from agent.system.processes.programs import PYTHON_MODULE
from agent.terminal.config_file import AGENT_TIMEOUT_S, load_file
from recovery_kits.registry import kits

VALID_S = 3_600
WITHDRAW_TIMEOUT_S = 60.0
OFFER_FILE, LOG_FILE = "invitation", "invitation.log"  # In the runtime directory.
JOINED_FILE = "invited-nodes"  # In the state directory: the addresses that have received the files.
_TOO_OLD = (
    "the host cannot join, because its release is older than 0.8.0; nothing was changed. Install this "
    "node's version of the package there, and run `kage join` again with the same invitation"
)

_log = logging.getLogger(__name__)


class Offer(msgspec.Struct, frozen=True):
    """An invitation, with the settings of the process that offers it."""

    invitation: str
    expires_time: float
    config: str
    socket: str
    state_dir: str
    uses_systemd: bool


@dataclass(frozen=True, kw_only=True)
class InvitingNode(NodePaths):
    """The local node, as the background process knows it."""

    uses_systemd: bool


def current_offer(socket: Path) -> Offer | None:
    """Return the invitation that a background process is offering, or None."""
    try:
        with (socket.parent / OFFER_FILE).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return decode_json(file.read(), type=Offer)
    except FileNotFoundError, msgspec.MsgspecError:
        return None
    return None


def start_offer(options: units.StartOptions, port: int) -> None:
    """Create an invitation, and start a process for it that outlives this command and its terminal."""
    runtime_dir = options.socket.parent
    offer = Offer(
        invitation=str(Invitation(port)),
        expires_time=time.time() + VALID_S,
        config=str(options.config.absolute()),
        socket=str(options.socket.absolute()),
        state_dir=str(options.state_dir.absolute()),
        uses_systemd=units.uses_systemd(options),
    )
    replace_file(runtime_dir / OFFER_FILE, msgspec.json.encode(offer))
    with (runtime_dir / OFFER_FILE).open("rb") as file, (runtime_dir / LOG_FILE).open("wb") as log:
        fcntl.flock(file, fcntl.LOCK_EX)
        argv = [*PYTHON_MODULE, __name__]
        subprocess.Popen(argv, stdin=file, stdout=log, stderr=log, cwd="/", start_new_session=True)


def withdraw_offer(paths: NodePaths) -> None:
    """Delete the invitation, and wait until its process has exited. Raise StepError on a timeout."""
    path = paths.socket.parent / OFFER_FILE
    deadline = time.monotonic() + WITHDRAW_TIMEOUT_S
    with suppress(FileNotFoundError), path.open("rb") as file:
        path.unlink()
        while time.monotonic() < deadline:
            with suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return
            time.sleep(0.1)
        raise StepError("the earlier invitation is still in use", "end `kage join` on the other hosts")


def has_other_members(paths: NodePaths) -> bool:
    """Return whether another host has joined, or has sent a heartbeat to the running agent."""
    return bool(_joined_addresses(paths) or _seen_peers(paths))


def missing_nodes(config: Config, paths: NodePaths) -> dict[str, str]:
    """Return the addresses, by name, of the other nodes that have neither joined nor sent a heartbeat."""
    joined, seen = _joined_addresses(paths), _seen_peers(paths)
    return {
        node: str(address)
        for node, address in config.paths[0].addresses.items()
        if node not in seen and str(address) not in joined and not is_local(address)
    }


def _joined_addresses(paths: NodePaths) -> list[str]:
    try:
        text = (paths.state_dir / JOINED_FILE).read_text()
    except FileNotFoundError:
        return []
    return text.split()


def _seen_peers(paths: NodePaths) -> set[str]:
    try:
        status = AgentClient(paths.socket, AGENT_TIMEOUT_S).status()
    except ApiError:
        return set()
    return {node.name for node in status.nodes if node.standing != PeerStanding.NEVER_HEARD.value} - {
        status.node
    }


def _rename(config: Config, node: str, name: str, local: InvitingNode) -> str:
    """Give `node` the name `name` if that is safe, and return the node's name afterwards."""
    is_in_use = config.resources or config.pools or has_other_members(local)
    if is_in_use or not is_usable_host_name(name) or name in config.cluster.nodes:
        return node
    text = re.sub(rf"(?<![\w./-]){re.escape(node)}(?![\w./-])", name, config.text)
    try:
        parse(text, config.source, kits())
        if local.uses_systemd:
            units.systemctl("stop", units.AGENT_UNIT)
        try:
            with lock_directories((local.state_dir,)):
                if read_text(config.source) != config.text:  # The operator has just changed it.
                    return node
                replace_file(config.source, text.encode())
        finally:
            if local.uses_systemd:
                units.systemctl("start", units.AGENT_UNIT)
    except (ConfigError, DirectoryInUseError) as error:
        _log.warning("%s keeps its name instead of %s: %s", node, name, error)
        return node
    _log.info("Renamed %s to %s", node, name)
    return name


def _invite(invitation: Invitation, node: str, address: str, local: InvitingNode, *, first_name: str) -> str:
    """Try once to give the files to the host at `address`, and return a description of the result.

    `first_name` is the name that `node` had before any attempt, because a failed attempt may have renamed it.
    """
    try:
        host = request_host_name(invitation, address)
        if host.protocol_version < OLDEST_SUPPORTED_VERSION:
            return _TOO_OLD
        is_provisional = first_name == default_node_name(ip_address(address))
        config = load_file(local.config, local.socket)
        name = _rename(config, node, host.text, local) if is_provisional and host.accepted else node
        response = send_bundle(invitation, address, name, local)
        if not response.accepted and is_provisional:
            _rename(load_file(local.config, local.socket), name, first_name, local)
    except OSError as error:
        return describe_error(error, invitation.port)
    except (ApiError, ConfigError, KeyFileError, StepError) as error:
        return str(error)
    if response.accepted:
        replace_file(local.state_dir / JOINED_FILE, "\n".join([*_joined_addresses(local), address]).encode())
    return response.text


def _serve(offer: Offer) -> None:
    local = InvitingNode(
        config=Path(offer.config),
        socket=Path(offer.socket),
        state_dir=Path(offer.state_dir),
        uses_systemd=offer.uses_systemd,
    )
    invitation, results = Invitation.parse(offer.invitation), dict[str, str]()
    first_names = dict[str, str]()
    deadline = time.monotonic() + offer.expires_time - time.time()
    while time.monotonic() < deadline and _has_offer_file():
        try:
            missing = missing_nodes(load_file(local.config, local.socket), local)
        except ConfigError as error:
            _log.error("Withdrew the invitation: %s", error)
            return
        if not missing:
            return
        for node, address in missing.items():
            result = _invite(
                invitation, node, address, local, first_name=first_names.setdefault(address, node)
            )
            if results.get(address) != result:
                results[address] = result
                _log.info("%s: %s", address, result)
        time.sleep(RETRY_INTERVAL_S)


def _has_offer_file() -> bool:
    """Return whether the file on standard input has been neither deleted nor replaced."""
    return os.fstat(sys.stdin.fileno()).st_nlink > 0


def main() -> None:
    """Offer the invitation in the file on standard input, and delete that file afterwards."""
    complete_imports()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    offer = decode_json(sys.stdin.buffer.read(), type=Offer)
    try:
        _serve(offer)
    finally:
        if _has_offer_file():
            (Path(offer.socket).parent / OFFER_FILE).unlink(missing_ok=True)


if __name__ == "__main__":
    main()
