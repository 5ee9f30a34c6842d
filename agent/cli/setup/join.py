"""`kage join`: a new machine gets its cluster's configuration and key from a node that has invited it.

Keeps: they come from who has the invitation; nothing is replaced without a question, or while an agent runs.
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
from agent.cli.common.archive import BadArchive
from agent.cli.setup.bundle import MOST_BYTES, read_bundle
from agent.cli.setup.join_protocol import LETTERS, BadInvitation, Invitation, letters_of, receive, send
from agent.cli.ui.terminal import ProgressLine, complain, print_json, say
from agent.comm.keys import KeyFileError
from agent.config.errors import ConfigError
from agent.core.ids import NodeId
from agent.system.atomic_file import create_file
from agent.system.hostname import this_node
from agent.system.instance_lock import AlreadyInUse, only_agent

LOOK_S = 1.0
STEP_S = 10.0  # for whoever connects to say what he has to
MOST_NAME_BYTES = 1_024
MOST_LINES = 8  # over which a mail or a narrow window may have spread an invitation
_NEWEST = "only the invitation of a kage node invite that still waits works: run kage join again with that"


def join(options: Namespace) -> int:
    """Ask for the invitation, and wait for the node that made it."""
    try:
        with only_agent((options.state_dir, options.socket.parent)):  # none starts with half of what it needs
            return _wait(options, _ask())
    except AlreadyInUse:
        complain(
            "an agent runs here, with a configuration and a key",
            "kage status shows its cluster. To leave that for another one: systemctl disable --now kagemusha",
        )
        return exits.REFUSED
    except BadInvitation as error:
        complain(str(error), "kage node invite NODE shows one, on a node that works")
        return exits.USAGE


def _ask() -> Invitation:
    """On standard input: what stands on a command line is seen by everybody. Raises BadInvitation."""
    text, prompt = "", "the invitation, which `kage node invite` shows on a node that works: "
    for _ in range(MOST_LINES):
        if sys.stdin.isatty():
            sys.stderr.write(prompt)
            sys.stderr.flush()
        text += (line := sys.stdin.readline())
        count = len(letters_of(text))
        if not line or count >= LETTERS or (count and not line.strip()):
            break
        if count:
            prompt = f"that is {count} of its {LETTERS} letters and digits; the rest: "
    return Invitation.read(text)


def _wait(options: Namespace, invitation: Invitation) -> int:
    """For the node that has the same invitation."""
    port, until = invitation.port, time.monotonic() + options.timeout / 1_000
    dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual else socket.AF_INET
    try:
        listener = socket.create_server(("", port), family=family, dualstack_ipv6=dual)
    except OSError as error:
        complain(
            f"TCP port {port}: {error.strerror}", f"end the program that has it: ss -ltnp sport = {port}"
        )
        return exits.REFUSED
    guest, mistaken = None, False
    with listener, ProgressLine(wanted=not options.json) as progress:
        listener.settimeout(LOOK_S)
        while guest is None and time.monotonic() < until:
            progress.tell("waiting for the node that made the invitation")
            try:
                guest = _meet(listener, invitation)
            except _OtherInvitation as other:
                if not mistaken:  # once: that node tries again every second
                    complain(f"{other} came with another invitation", _NEWEST)
                mistaken = True
    if guest is not None:
        with guest.connection:
            return _answer(guest, options)
    unreached = (
        "an invitation works once. Does kage node invite still wait, does it name this machine's addresses "
        f"(kage node replace sets them), and is TCP port {port} open to it?"
    )
    complain("no node came with this invitation", _NEWEST if mistaken else unreached)
    return exits.TIMED_OUT


class _OtherInvitation(Exception):
    """Who came has another one; says from which address."""


class _Guest(NamedTuple):
    """The node that has the invitation."""

    connection: ssl.SSLSocket
    invites: NodeId
    archive: bytes


def _meet(listener: socket.socket, invitation: Invitation) -> _Guest | None:
    """Whoever comes next, if he says all that he has to; raises _OtherInvitation."""
    try:
        sock, (address, *_) = listener.accept()
    except TimeoutError:
        return None
    sock.settimeout(STEP_S)
    with ExitStack() as undo:
        undo.callback(sock.close)
        try:
            connection = undo.enter_context(invitation.secure(sock, serves=True))
            node, archive = receive(connection, MOST_NAME_BYTES), receive(connection, 2 * MOST_BYTES)
        except ssl.SSLError:
            raise _OtherInvitation(address.removeprefix("::ffff:")) from None
        except OSError:
            return None
        undo.pop_all()
    return _Guest(connection, NodeId(node.decode(errors="replace")), archive)


def _answer(guest: _Guest, options: Namespace) -> int:
    """Put in place what it gives, and say what became of it, there too."""
    answer = _take(guest, options)
    send(guest.connection, msgspec.json.encode(answer))
    if options.json:
        print_json(answer)
    elif answer.accepted:
        say(f"{answer.text}\nnext: kage check, then: systemctl enable --now kagemusha")
    else:
        complain(answer.text, "nothing was changed")
    return exits.OK if answer.accepted else exits.REFUSED


def _take(guest: _Guest, options: Namespace) -> AnswerReport:
    node = guest.invites
    if this_node([node], options.node) is None:
        name = options.node or socket.gethostname()
        why = f"this machine is called {name}, and {node} is invited: hostnamectl set-hostname {node}"
        return AnswerReport(accepted=False, text=why)
    with tempfile.TemporaryDirectory(prefix="kage-join-") as folder:
        file = Path(folder) / "bundle"
        create_file(file, guest.archive)
        try:
            bundle = read_bundle(file, options.config)
        except (BadArchive, ConfigError, KeyFileError) as error:  # of a newer version, say
            return AnswerReport(accepted=False, text=f"this version of kage can't use it: {error}")
    if bundle.unconfirmed(f"from {node}'s cluster", yes=options.yes):
        return AnswerReport(accepted=False, text="files that are there already may not be replaced")
    bundle.put_in_place(options.state_dir)
    config = bundle.config
    text = f"received {config.source} and {config.key_file} of the cluster {config.cluster.name}"
    return AnswerReport(accepted=True, text=text)
