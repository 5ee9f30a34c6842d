"""`kage node invite`: send the configuration and the cluster key to a new host that runs `kage join`.

Invariants:
- The files are sent only to the configured addresses of the invited node, and only to a process that proves
  that it has the invitation (a one-time secret).
- The configuration that is sent is the active one, unless no agent has ever run on this node.
"""

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import msgspec

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import AnswerReport
from agent.comm import keys
from agent.comm.keys import KeyFileError
from agent.config.errors import ConfigError
from agent.config.local_node import local_node
from agent.config.model import Config
from agent.config.resolve.quorum import even_votes_notes
from agent.config.resolve.workers import config_for_node
from agent.core.ids import NodeId
from agent.decoding import decode_json
from agent.provision.exchange.bundle import create_bundle
from agent.provision.exchange.join_protocol import (
    HostIntroduction,
    Invitation,
    JoinProtocolError,
    Preview,
    is_preview,
    receive,
    send,
)
from agent.provision.node_paths import NodePaths
from agent.reconfig.history import HISTORY_FILE
from agent.terminal import exits
from agent.terminal.config_file import load_error_hint, load_file
from agent.terminal.output import ProgressLine, print_error, print_json_line, print_line

CONNECT_TIMEOUT_S, RETRY_INTERVAL_S = 3.0, 1.0
CONFIRM_TIMEOUT_S = (
    300.0  # Long enough for an operator on the new host to confirm that files may be replaced.
)
MAX_LIFETIME_MIN = 30
MAX_RESPONSE_BYTES = 1 << 16


@dataclass(frozen=True, kw_only=True)
class InviteOptions(NodePaths):
    """The options of `kage node invite`."""

    node: NodeId  # The invited node.
    timeout_ms: int
    json: bool


class ConfigNotActiveError(OSError):
    """The configuration file cannot be sent yet, because it is not known to be the active one."""


def invite(options: InviteOptions) -> int:
    """Run `kage node invite`: print a one-time invitation, and wait for the new host to join with it."""
    try:
        config = load_file(options.config, options.socket)
        if options.node not in config.node_names:
            node_names = ", ".join(config.node_names)
            print_error(
                f"{options.node} is not a node of this cluster",
                f"the nodes are {node_names}; to add one, use `kage node add`",
            )
            return exits.REFUSED
        if local_node(config, None) == options.node:
            print_error(
                f"cannot invite {options.node}: it is the host on which this command is running",
                "run this command on another node of the cluster, and `kage join` on the new host",
            )
            return exits.REFUSED
        # Report unreadable files now, before the operator starts to wait.
        create_bundle(config, options.state_dir)
        return _wait_for_join(options, config)
    except ConfigError as error:
        print_error(str(error), load_error_hint(options.config, "kage --config FILE node invite …"))
        return exits.USAGE
    except KeyFileError as error:
        print_error(str(error))
        return exits.REFUSED


def _lifetime_s(timeout_ms: int) -> float:
    """Return how long an invitation is valid, and warn if that is shorter than the requested timeout."""
    if timeout_ms > MAX_LIFETIME_MIN * 60_000:
        print_error(
            f"the invitation expires after {MAX_LIFETIME_MIN} minutes, although --timeout is longer",
            "if the new host is not ready by then, run this command again",
        )
    return min(timeout_ms / 1_000, MAX_LIFETIME_MIN * 60)


def _wait_for_join(options: InviteOptions, config: Config) -> int:
    """Print a new invitation, and retry the invited node's addresses until it responds or time runs out."""
    node, deadline = options.node, time.monotonic() + _lifetime_s(options.timeout_ms)
    addresses = {
        str(path.addresses[node]): ""
        for path in config_for_node(node, config).paths
        if node in path.addresses
    }
    invitation = Invitation(config.paths[0].port)
    if options.json:
        print_json_line({"node": node, "invitation": str(invitation)})
    else:
        if node in config.cluster.nodes:
            _print_quorum_notes(config, node)
        print_line(
            f"The new host needs the Kagemusha package, the host name {node}, and the address "
            f"{' or '.join(addresses)} (to change addresses, use `kage node replace`).\nRun `kage join` "
            f"on that host, and enter the following code.\nInvitation: {invitation}"
        )
    with ProgressLine(enabled=not options.json) as progress:
        while time.monotonic() < deadline:
            for address in addresses:
                try:
                    response = send_bundle(invitation, address, node, options)
                except OSError as error:
                    reason = addresses[address] = describe_error(error, invitation.port)
                    progress.update(f"waiting for {node} at {address}: {reason}")
                else:
                    return _print_result(options, response)
            time.sleep(RETRY_INTERVAL_S)
    reasons = "\n".join(f"{address}: {reason}" for address, reason in addresses.items())
    print_error(
        f"timed out waiting for {node} to join\n{reasons}",
        f"run `kage node invite {node}` again to create a new invitation",
    )
    return exits.TIMED_OUT


def _print_quorum_notes(config: Config, node: str) -> None:
    for note in even_votes_notes(config.cluster):
        print_line(f"warning: {note}")
    if (needed := config.cluster.votes_needed) >= config.cluster.voters - 1 > 0:
        print_line(
            f"Quorum needs {needed} of {config.cluster.voters} votes, so no "
            f"other voter may stop until {node} has joined."
        )


def send_bundle(invitation: Invitation, address: str, node: str, paths: NodePaths) -> AnswerReport:
    """Send the configuration and key to `kage join` at `address`, and return its response.

    Raise OSError if the transfer is not possible yet, for example because `kage join` is not listening.
    """
    config = _load_active_config(paths)
    with _connect(invitation, address) as connection:
        if not is_preview(connection):
            return _call(connection, node, create_bundle(config, paths.state_dir), AnswerReport)
        preview = Preview(config.text, keys.load(config.key_file).ids)
        _call(connection, node, msgspec.json.encode(preview), AnswerReport)
    raise JoinProtocolError("the invited host has only made a dry run")


def request_host_name(invitation: Invitation, address: str) -> HostIntroduction:
    """Return the node name that `kage join` at `address` asks for, with its version, or raise OSError."""
    with _connect(invitation, address) as connection:
        return _call(connection, "", b"", HostIntroduction)


@contextmanager
def _connect(invitation: Invitation, address: str) -> Iterator[ssl.SSLSocket]:
    with (
        socket.create_connection((address, invitation.port), CONNECT_TIMEOUT_S) as sock,
        invitation.wrap_socket(sock, server_side=False, allows_preview=True) as connection,
    ):
        connection.settimeout(CONFIRM_TIMEOUT_S)
        yield connection


def _call[Response: AnswerReport](
    connection: ssl.SSLSocket, node: str, bundle: bytes, response_type: type[Response]
) -> Response:
    send(connection, node.encode())
    send(connection, bundle)
    try:
        return decode_json(receive(connection, MAX_RESPONSE_BYTES), type=response_type)
    except msgspec.MsgspecError as error:
        raise JoinProtocolError(f"cannot decode the response of the new host: {error}") from error


def _load_active_config(paths: NodePaths) -> Config:
    """Load the configuration file, and verify that it is the local agent's active configuration.

    A membership change becomes active only when the agent has restarted. Raise ConfigNotActiveError if the
    file is not active yet, or if the agent does not respond although it has run on this node before.
    """
    config = load_file(paths.config, paths.socket)
    try:
        active_text = AgentClient(paths.socket).config().text
    except Unreachable:
        if (paths.state_dir / HISTORY_FILE).exists():
            raise ConfigNotActiveError(
                "the agent on this node is not responding. Start it if it does not restart by itself."
            ) from None
        return config
    if active_text != config.text:
        raise ConfigNotActiveError(
            f"{config.source} differs from the configuration that this node's agent is "
            "running. If this persists, `kage status` shows why."
        )
    return config


def describe_error(error: OSError, port: int) -> str:
    """Return the reason why the invited host has not received the files, for an operator."""
    match error:
        case ConfigNotActiveError() | JoinProtocolError():
            return str(error)
        case ConnectionRefusedError():
            return "connection refused; `kage join` is not running on the invited host"
        case ssl.SSLError():
            return (
                "TLS handshake failed; the invited host is already running an "
                "agent, or is running `kage join` with a "
                "different invitation"
            )
        case TimeoutError():
            return (
                "no response from the invited host; check that it is up and "
                f"that its TCP port {port} is reachable from "
                "this node"
            )
        case _:
            return error.strerror or str(error)


def _print_result(options: InviteOptions, response: AnswerReport) -> int:
    if options.json:
        print_json_line(response)
    elif response.accepted:
        print_line(f"{options.node}: {response.text}")
    else:
        print_error(
            f"{options.node}: {response.text}",
            "fix the problem that the joining host reported, then run "
            f"`kage node invite {options.node}` again",
        )
    return exits.OK if response.accepted else exits.REFUSED
