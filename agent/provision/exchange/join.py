"""`kage join`: receive the cluster's configuration and key on a new host from `kage node invite`.

Invariants:
- The files are accepted only from a node that proves that it has the invitation (a one-time secret).
- Existing files are replaced only after confirmation or with `--yes`, and never while an agent is running.
"""

import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.api.reports import AnswerReport
from agent.comm.keys import KeyFileError
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.local_node import local_node
from agent.config.model import Config
from agent.config.resolve.workers import config_to_check
from agent.config.toml.durations import format_duration
from agent.core.ids import NodeId
from agent.core.protocol_version import CURRENT_VERSION
from agent.decoding import decode_json
from agent.doctor.firewall import list_join_needs, list_needs
from agent.provision.exchange.bundle import MAX_FILE_BYTES, Bundle, read_bundle
from agent.provision.exchange.join_protocol import (
    INVITATION_LENGTH,
    HostIntroduction,
    InvalidInvitationError,
    Invitation,
    Preview,
    invitation_characters,
    receive,
    send,
)
from agent.provision.firewall_advice import warn_about_firewall
from agent.provision.node_paths import NodePaths
from agent.system.files.atomic_file import create_file
from agent.system.files.instance_lock import DirectoryInUseError, lock_directories
from agent.system.text import sanitize
from agent.terminal import exits
from agent.terminal.archive import BadArchiveError
from agent.terminal.output import ProgressLine, print_error, print_json, print_line, read_line
from recovery_kits.registry import kits

ACCEPT_TIMEOUT_S = 1.0
IO_TIMEOUT_S = 10.0  # The socket timeout for the handshake and the transfer, once a peer has connected.
MAX_NAME_BYTES = 1_024
MAX_INVITATION_LINES = 8  # An email or a narrow terminal may have wrapped the invitation over several lines.
INVITATION_HINT = (
    "to get an invitation, run `kage node invite NODE` on a working "
    "node of the cluster, or repeat `kage init`"
)
_UNUSABLE = "the version of kage on the joining host cannot use the configuration or key that it received"
_STALE_INVITATION_HINT = (
    "an invitation is valid only while its `kage node invite` is still waiting, or until the time that "
    "`kage init` printed; run `kage join` again with the current invitation"
)


@dataclass(frozen=True, kw_only=True)
class TransferOptions(NodePaths):
    """The options with which a host receives a cluster's files."""

    node: str | None  # The name of this node. None selects it by the host name or an address.
    timeout_ms: int  # The maximum wait for the inviting node.
    dry_run: bool
    yes: bool
    json: bool


class Inviter(NamedTuple):
    """An authenticated connection from the inviting node, with the invited node's name and the archive."""

    connection: ssl.SSLSocket
    invitation: Invitation
    invited_node: NodeId  # Empty if the inviting node only requests this host's name.
    archive: bytes
    is_from_init: bool = False

    def respond(self, response: AnswerReport) -> None:
        """Send the response to the inviting node. Raise OSError if the connection has failed."""
        send(self.connection, msgspec.json.encode(response))


class UnusableBundleError(Exception):
    """The received files are invalid for this version, or are meant for another host."""


# Installs what the inviting node has sent, and returns the exit code. It calls its second argument to release
# the lock that keeps an agent from starting.
Installer = Callable[[Inviter, Callable[[], None]], int]


def join(options: TransferOptions, invitation: Invitation | None, install: Installer) -> int:
    """Wait for the inviting node to connect, install its files, and return the exit code.

    Prompt for the invitation if it is None.
    """
    try:
        # The lock prevents an agent from starting when only some of its files are installed.
        with ExitStack() as lock:
            places = (options.state_dir, options.socket.parent)
            lock.enter_context(
                lock_directories(path for path in places if path.exists() or not options.dry_run)
            )
            inviter = _wait_for_inviter(options, invitation or prompt_for_invitation())
            if isinstance(inviter, int):
                return inviter
            with inviter.connection:
                return install(inviter, lock.close)
    except DirectoryInUseError:
        print_error(
            "cannot join a cluster: this host already runs an agent with a configuration and a cluster key",
            "`kage status` shows its cluster. To join a different cluster, first run: systemctl "
            "disable --now kagemusha",
        )
        return exits.REFUSED
    except InvalidInvitationError as error:
        print_error(str(error), INVITATION_HINT)
        return exits.USAGE


def prompt_for_invitation() -> Invitation:
    """Read the invitation from standard input. Raise InvalidInvitationError if it is malformed.

    The invitation is a secret, and a command-line argument would be visible to every user of the host.
    """
    text, prompt = "", "Enter the invitation that `kage init` or `kage node invite` printed: "
    for _ in range(MAX_INVITATION_LINES):
        if sys.stdin.isatty():
            sys.stderr.write(prompt)
            sys.stderr.flush()
        text += (line := read_line())
        count = len(invitation_characters(text))
        if not line or count >= INVITATION_LENGTH or (count and not line.strip()):
            break
        if count:
            prompt = (
                f"Received {count} of {INVITATION_LENGTH} letters and digits. "
                "Enter the rest of the invitation: "
            )
    return Invitation.parse(text)


def _wait_for_inviter(options: TransferOptions, invitation: Invitation) -> Inviter | int:
    """Listen until a node with the same invitation sends its files. On failure, return the exit code."""
    port, deadline = invitation.port, time.monotonic() + options.timeout_ms / 1_000
    dual_stack = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual_stack else socket.AF_INET
    try:
        listener = socket.create_server(("", port), family=family, dualstack_ipv6=dual_stack)
    except OSError as error:
        print_error(
            f"cannot listen on TCP port {port}: {error.strerror}",
            f"stop the program that uses the port; find it with: ss -ltnp sport = {port}",
        )
        return exits.REFUSED
    inviter, saw_mismatch, is_from_init = None, False, False
    warn_about_firewall(list_join_needs(port))
    _print_progress(
        options,
        f"Waiting up to {format_duration(options.timeout_ms)} for the inviting node to connect.",
    )
    with listener, ProgressLine(enabled=not options.json) as progress:
        listener.settimeout(ACCEPT_TIMEOUT_S)
        while inviter is None and time.monotonic() < deadline:
            progress.update("waiting for the inviting node to connect")
            try:
                inviter = _accept_inviter(listener, invitation, is_dry_run=options.dry_run)
            except _InvitationMismatchError as mismatch:
                if not saw_mismatch:  # Warn only once, because the inviting node retries every second.
                    print_error(f"{mismatch} connected with a different invitation", _STALE_INVITATION_HINT)
                saw_mismatch = True
            if inviter is not None and not inviter.invited_node:
                _send_host_name(inviter, options)
                inviter, is_from_init = None, True
    if inviter is not None:
        _print_progress(
            options, f"The inviting node has connected. Checking the files for {inviter.invited_node}."
        )
        return inviter._replace(is_from_init=is_from_init)
    unreachable_hint = (
        "an invitation can be used only once. Check that `kage node invite` is still waiting, that it "
        "shows this host's addresses (`kage node replace` sets them), and that the inviting node can "
        f"reach TCP port {port} on this host, through its firewall and security groups. For a new cluster on "
        "AWS, run `kage aws setup` first, and repeat `kage init` to get a valid invitation."
    )
    warn_about_firewall(list_join_needs(port))
    print_error(
        "timed out waiting for a node to connect with this invitation",
        _STALE_INVITATION_HINT if saw_mismatch else unreachable_hint,
    )
    return exits.TIMED_OUT


def _send_host_name(inviter: Inviter, options: TransferOptions) -> None:
    """Respond with the name under which this host wants to join. A dry run must not rename the node."""
    name = options.node or socket.gethostname().partition(".")[0]
    with inviter.connection, suppress(OSError):  # After a failure, the inviting node asks again.
        inviter.respond(
            HostIntroduction(accepted=not options.dry_run, text=name, protocol_version=CURRENT_VERSION)
        )


def _print_progress(options: TransferOptions, text: str) -> None:
    """Print a step to stderr. Unlike a `ProgressLine`, the step is also shown without a terminal."""
    if not options.json:
        sys.stderr.write(f"{sanitize(text)}\n")
        sys.stderr.flush()


class _InvitationMismatchError(Exception):
    """A peer failed the TLS handshake, so it has a different invitation. The message is its IP address."""


def _accept_inviter(
    listener: socket.socket, invitation: Invitation, *, is_dry_run: bool = False
) -> Inviter | None:
    """Accept one connection, authenticate it with the invitation, and receive the node name and archive.

    Return None if no peer connects in time or the transfer is incomplete. Raise _InvitationMismatchError on a
    TLS error.
    """
    try:
        sock, (address, *_) = listener.accept()
    except TimeoutError:
        return None
    sock.settimeout(IO_TIMEOUT_S)
    with ExitStack() as cleanup:
        cleanup.callback(sock.close)
        try:
            connection = cleanup.enter_context(
                invitation.wrap_socket(sock, server_side=True, allows_preview=is_dry_run)
            )
            node, archive = receive(connection, MAX_NAME_BYTES), receive(connection, 2 * MAX_FILE_BYTES)
        except ssl.SSLError:
            raise _InvitationMismatchError(address.removeprefix("::ffff:")) from None
        except OSError:
            return None
        cleanup.pop_all()
    return Inviter(connection, invitation, NodeId(node.decode(errors="replace")), archive)


def install_files(inviter: Inviter, options: TransferOptions) -> int:
    """Install the received files, report the result on both hosts, and return the exit code."""
    result = _install_bundle(inviter, options)
    inviter.respond(result)
    if options.json:
        print_json(result)
    elif result.accepted:
        print_line(f"{result.text}\nNext, run `kage check`, and then `systemctl enable --now kagemusha`.")
    else:
        print_error(result.text, "nothing was changed")
    return exits.OK if result.accepted else exits.REFUSED


def open_bundle(inviter: Inviter, options: TransferOptions) -> Bundle:
    """Parse the received archive. Raise UnusableBundleError if this host must not install it."""
    with tempfile.TemporaryDirectory(prefix="kage-join-") as folder:
        file = Path(folder) / "bundle"
        create_file(file, inviter.archive)
        try:
            bundle = read_bundle(file, options.config)
        # For example, the inviting node runs a newer version.
        except (BadArchiveError, ConfigError, KeyFileError) as error:
            raise UnusableBundleError(f"{_UNUSABLE}: {error}") from error
    _require_invited(bundle.config, inviter.invited_node, options)
    return bundle


def open_preview(inviter: Inviter, options: TransferOptions) -> tuple[Config, tuple[bytes, ...]]:
    """Return the configuration and the key IDs that a dry run has received, or raise UnusableBundleError."""
    try:
        preview = decode_json(inviter.archive, type=Preview)
        config = parse(preview.config, options.config, kits(), None)
    except (msgspec.MsgspecError, ConfigError) as error:
        raise UnusableBundleError(f"{_UNUSABLE}: {error}") from error
    _require_invited(config, inviter.invited_node, options)
    return config, preview.key_ids


def _require_invited(config: Config, node: NodeId, options: TransferOptions) -> None:
    if local_node(config, options.node) != node:
        name = options.node or socket.gethostname()
        raise UnusableBundleError(
            f"the invitation is for {node}, but the joining host is named {name}. Rename it with: "
            f"hostnamectl set-hostname {node}"
        )


def _install_bundle(inviter: Inviter, options: TransferOptions) -> AnswerReport:
    node = inviter.invited_node
    try:
        bundle = open_bundle(inviter, options)
    except UnusableBundleError as error:
        return AnswerReport(accepted=False, text=str(error))
    if bundle.confirm_replacement(f"from {node}'s cluster", yes=options.yes):
        return AnswerReport(
            accepted=False,
            text="the joining host already has a configuration or key, and replacing it was not confirmed",
        )
    bundle.install(options.state_dir)
    bundle.supersede_former_membership(options.state_dir, node)
    config = bundle.config
    warn_about_firewall(list_needs(config_to_check(node, config), node))
    text = f"Received {config.source} and {config.key_file} for cluster {config.cluster.name}."
    return AnswerReport(accepted=True, text=text)
