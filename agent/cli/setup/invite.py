"""`kage node invite`: gives a new machine configuration and key, once `kage join` runs there.

Keeps: they go to that node's addresses alone, and there to who has the invitation; the configuration is the
one in force, or no agent ever ran here.
"""

from __future__ import annotations

import socket
import ssl
import time
from argparse import Namespace

import msgspec

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import AnswerReport
from agent.cli import exits
from agent.cli.common.config_file import load_file, unread
from agent.cli.setup.bundle import bundle_up
from agent.cli.setup.join_protocol import Invitation, Unexpected, receive, send
from agent.cli.ui.terminal import ProgressLine, complain, print_json_line, say
from agent.comm.keys import KeyFileError
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.reconfig.history import HISTORY
from agent.system.hostname import this_node

CONNECT_S, PAUSE_S = 3.0, 1.0
CONFIRM_S = 300.0  # for somebody who is asked there whether files may be replaced
MOST_ANSWER_BYTES = 1 << 16


class NotYet(OSError):
    """What it would be given is about to change."""


def invite(options: Namespace) -> int:
    """Show an invitation, and wait for the machine on which it is typed."""
    try:
        config = load_file(options.config, options.socket)
        if options.node not in config.cluster.nodes:
            known = ", ".join(config.cluster.nodes)
            complain(f"the cluster has no node {options.node}", f"it has {known}; kage node add adds one")
            return exits.REFUSED
        if this_node([options.node], None):
            complain(
                f"this machine is {options.node}",
                "run this on another node of the cluster, and kage join on the new machine",
            )
            return exits.REFUSED
        bundle_up(config, options.state_dir)  # what can't be read is told before anybody waits for it
        return _wait(options, config)
    except ConfigError as error:
        complain(str(error), unread(options.config, "kage --config FILE node invite …"))
        return exits.USAGE
    except KeyFileError as error:
        complain(str(error))
        return exits.REFUSED


def _wait(options: Namespace, config: Config) -> int:
    """Until that machine has what it needs, or for as long as the invitation holds."""
    node, until = options.node, time.monotonic() + options.timeout / 1_000
    addresses = {str(path.addresses[node]): "" for path in config.paths if node in path.addresses}
    invitation = Invitation(config.paths[0].port)
    if options.json:
        print_json_line({"node": node, "invitation": str(invitation)})
    else:
        say(
            f"the new machine needs the package, the host name {node}, and {' or '.join(addresses)} "
            f"(other addresses: kage node replace)\nrun there: kage join\nthe invitation: {invitation}"
        )
    with ProgressLine(wanted=not options.json) as progress:
        while time.monotonic() < until:
            for address in addresses:
                try:
                    answer = _give(invitation, address, options)
                except OSError as error:
                    why = addresses[address] = _why_not(error, invitation.port)
                    progress.tell(f"waits for {node}: {address}: {why}")
                else:
                    return _tell(options, answer)
            time.sleep(PAUSE_S)
    whys = "\n".join(f"{address}: {why}" for address, why in addresses.items())
    complain(f"{node} didn't come\n{whys}", f"kage node invite {node} makes another invitation")
    return exits.TIMED_OUT


def _give(invitation: Invitation, address: str, options: Namespace) -> AnswerReport:
    """What the new machine answers; raises OSError while it doesn't wait there."""
    bundle = bundle_up(_in_force(options), options.state_dir)
    with (
        socket.create_connection((address, invitation.port), CONNECT_S) as sock,
        invitation.secure(sock, serves=False) as connection,
    ):
        connection.settimeout(CONFIRM_S)
        send(connection, options.node.encode())
        send(connection, bundle)
        try:
            return msgspec.json.decode(receive(connection, MOST_ANSWER_BYTES), type=AnswerReport)
        except msgspec.MsgspecError as error:
            raise Unexpected(f"its answer can't be read: {error}") from error


def _in_force(options: Namespace) -> Config:
    """The file, if the agent goes by it: a change of nodes waits for its restart. Raises NotYet."""
    config = load_file(options.config, options.socket)
    try:
        in_force = AgentClient(options.socket).config().text
    except Unreachable:
        if (options.state_dir / HISTORY).exists():
            raise NotYet("the agent of this node doesn't answer: if it doesn't restart, start it") from None
        return config
    if in_force != config.text:
        raise NotYet(f"{config.source} isn't in force here yet: kage status says why if it lasts")
    return config


def _why_not(error: OSError, port: int) -> str:
    match error:
        case NotYet() | Unexpected():
            return str(error)
        case ConnectionRefusedError():
            return "kage join doesn't run there"
        case ssl.SSLError():
            return "an agent runs there already, or kage join with another invitation"
        case TimeoutError():
            return f"no answer: is the machine up, and TCP port {port} open to this one?"
        case _:
            return error.strerror or str(error)


def _tell(options: Namespace, answer: AnswerReport) -> int:
    if options.json:
        print_json_line(answer)
    elif answer.accepted:
        say(f"{options.node}: {answer.text}")
    else:
        complain(f"{options.node}: {answer.text}", f"then: kage node invite {options.node}")
    return exits.OK if answer.accepted else exits.REFUSED
