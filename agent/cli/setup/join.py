"""`kage join`: receive the cluster's configuration and key on a new host from `kage node invite`.

Invariants:
- The files are accepted only from a node that proves that it has the invitation (a one-time secret).
- Existing files are replaced only after confirmation or with `--yes`, and never while an agent is running.
"""

from __future__ import annotations

import socket
import ssl
import sys
import tempfile
import time
from argparse import Namespace
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.api.reports import AnswerReport
from agent.cli import exits
from agent.cli.common.archive import BadArchiveError
from agent.cli.setup.bundle import MAX_FILE_BYTES, read_bundle
from agent.cli.setup.join_protocol import (
    INVITATION_LENGTH,
    InvalidInvitationError,
    Invitation,
    invitation_characters,
    receive,
    send,
)
from agent.cli.ui.terminal import ProgressLine, print_error, print_json, print_line
from agent.comm.keys import KeyFileError
from agent.config.errors import ConfigError
from agent.config.local_node import local_node
from agent.config.toml.durations import format_duration
from agent.core.ids import NodeId
from agent.system.atomic_file import create_file
from agent.system.instance_lock import DirectoryInUseError, lock_directories
from agent.system.text import sanitize

ACCEPT_TIMEOUT_S = 1.0
IO_TIMEOUT_S = 10.0  # The socket timeout for the handshake and the transfer, once a peer has connected.
MAX_NAME_BYTES = 1_024
MAX_INVITATION_LINES = 8  # An email or a narrow terminal may have wrapped the invitation over several lines.
_STALE_INVITATION_HINT = (
    "an invitation is valid only while its `kage node invite` is still waiting; run `kage join` again "
    "with the current invitation"
)


def join(options: Namespace) -> int:
    """Run `kage join`: prompt for the invitation, and wait for the inviting node to connect."""
    try:
        # The lock prevents an agent from starting when only some of its files are installed.
        with lock_directories((options.state_dir, options.socket.parent)):
            return _wait_for_inviter(options, _prompt_for_invitation())
    except DirectoryInUseError:
        print_error(
            "cannot join a cluster: this host already runs an agent with a configuration and a cluster key",
            "`kage status` shows its cluster. To join a different cluster, first run: systemctl "
            "disable --now kagemusha",
        )
        return exits.REFUSED
    except InvalidInvitationError as error:
        print_error(
            str(error), "to get an invitation, run `kage node invite NODE` on a working node of the cluster"
        )
        return exits.USAGE


def _prompt_for_invitation() -> Invitation:
    """Read the invitation from standard input. Raise InvalidInvitationError if it is malformed.

    The invitation is a secret, and a command-line argument would be visible to every user of the host.
    """
    text, prompt = "", "Enter the invitation that `kage node invite` printed on a working node: "
    for _ in range(MAX_INVITATION_LINES):
        if sys.stdin.isatty():
            sys.stderr.write(prompt)
            sys.stderr.flush()
        text += (line := sys.stdin.readline())
        count = len(invitation_characters(text))
        if not line or count >= INVITATION_LENGTH or (count and not line.strip()):
            break
        if count:
            prompt = (
                f"Received {count} of {INVITATION_LENGTH} letters and digits. "
                "Enter the rest of the invitation: "
            )
    return Invitation.parse(text)


def _wait_for_inviter(options: Namespace, invitation: Invitation) -> int:
    """Listen until a node with the same invitation connects, install its files, and return the exit code."""
    port, deadline = invitation.port, time.monotonic() + options.timeout / 1_000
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
    inviter, saw_mismatch = None, False
    _print_progress(
        options,
        f"Waiting up to {format_duration(options.timeout)} for the inviting node to connect.",
    )
    with listener, ProgressLine(enabled=not options.json) as progress:
        listener.settimeout(ACCEPT_TIMEOUT_S)
        while inviter is None and time.monotonic() < deadline:
            progress.update("waiting for the inviting node to connect")
            try:
                inviter = _accept_inviter(listener, invitation)
            except _InvitationMismatchError as mismatch:
                if not saw_mismatch:  # Warn only once, because the inviting node retries every second.
                    print_error(f"{mismatch} connected with a different invitation", _STALE_INVITATION_HINT)
                saw_mismatch = True
    if inviter is not None:
        _print_progress(
            options, f"The inviting node has connected. Checking the files for {inviter.invited_node}."
        )
        with inviter.connection:
            return _install_and_respond(inviter, options)
    unreachable_hint = (
        "an invitation can be used only once. Check that `kage node invite` is still waiting, that it "
        "shows this host's addresses (`kage node replace` sets them), and that the inviting node can "
        f"reach TCP port {port} on this host."
    )
    print_error(
        "timed out waiting for a node to connect with this invitation",
        _STALE_INVITATION_HINT if saw_mismatch else unreachable_hint,
    )
    return exits.TIMED_OUT


def _print_progress(options: Namespace, text: str) -> None:
    """Print a step to stderr. Unlike a `ProgressLine`, the step is also shown without a terminal."""
    if not options.json:
        sys.stderr.write(f"{sanitize(text)}\n")
        sys.stderr.flush()


class _InvitationMismatchError(Exception):
    """A peer failed the TLS handshake, so it has a different invitation. The message is its IP address."""


class _Inviter(NamedTuple):
    """An authenticated connection from the inviting node, with the invited node's name and the archive."""

    connection: ssl.SSLSocket
    invited_node: NodeId
    archive: bytes


def _accept_inviter(listener: socket.socket, invitation: Invitation) -> _Inviter | None:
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
            connection = cleanup.enter_context(invitation.wrap_socket(sock, server_side=True))
            node, archive = receive(connection, MAX_NAME_BYTES), receive(connection, 2 * MAX_FILE_BYTES)
        except ssl.SSLError:
            raise _InvitationMismatchError(address.removeprefix("::ffff:")) from None
        except OSError:
            return None
        cleanup.pop_all()
    return _Inviter(connection, NodeId(node.decode(errors="replace")), archive)


def _install_and_respond(inviter: _Inviter, options: Namespace) -> int:
    """Install the received files, report the result on both hosts, and return the exit code."""
    result = _install_bundle(inviter, options)
    send(inviter.connection, msgspec.json.encode(result))
    if options.json:
        print_json(result)
    elif result.accepted:
        print_line(f"{result.text}\nNext, run `kage check`, and then `systemctl enable --now kagemusha`.")
    else:
        print_error(result.text, "nothing was changed")
    return exits.OK if result.accepted else exits.REFUSED


def _install_bundle(inviter: _Inviter, options: Namespace) -> AnswerReport:
    node = inviter.invited_node
    with tempfile.TemporaryDirectory(prefix="kage-join-") as folder:
        file = Path(folder) / "bundle"
        create_file(file, inviter.archive)
        try:
            bundle = read_bundle(file, options.config)
        # For example, the inviting node runs a newer version.
        except (BadArchiveError, ConfigError, KeyFileError) as error:
            return AnswerReport(
                accepted=False,
                text="the version of kage on the joining host cannot use the configuration or key that "
                f"it received: {error}",
            )
    if local_node(bundle.config, options.node) != node:
        name = options.node or socket.gethostname()
        reason = (
            f"the invitation is for {node}, but the joining host is named {name}. Rename it with: "
            f"hostnamectl set-hostname {node}"
        )
        return AnswerReport(accepted=False, text=reason)
    if bundle.confirm_replacement(f"from {node}'s cluster", yes=options.yes):
        return AnswerReport(
            accepted=False,
            text="the joining host already has a configuration or key, and replacing it was not confirmed",
        )
    bundle.install(options.state_dir)
    bundle.supersede_former_membership(options.state_dir, node)
    config = bundle.config
    text = f"Received {config.source} and {config.key_file} for cluster {config.cluster.name}."
    return AnswerReport(accepted=True, text=text)
