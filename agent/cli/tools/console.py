"""`kage console`: the address that lets its reader in; and the console's own process."""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace
from getpass import getpass

from agent.api.client import AgentClient
from agent.api.transport.caller import user_here
from agent.cli import exits
from agent.cli.ui.terminal import complain, print_json, say
from agent.console.ports import CONSOLE_USER, HOST, port_of
from recovery_kits.linux.sockets import holders, strangers

SHORTEST_PASSWORD = 12


def show_address(options: Namespace) -> int:
    """Print how to get to this node's console, with a token that is good once."""
    from agent.api.transport import tokens  # noqa: PLC0415
    from agent.console.server import address_of  # noqa: PLC0415 (loads a web server)

    settings = AgentClient(options.socket).console()
    user = options.user or user_here()
    right = ""
    if options.role == "administrator" and settings.rights:
        key = bytes.fromhex(settings.rights[0])
        right = tokens.write(tokens.make("right", user, options.role), key)
    token = tokens.make("link", user, options.role, node=settings.node, right=right)
    ports = {node: port_of(settings.nodes, node) for node in settings.nodes}
    port = ports[settings.node] if settings.web is None else settings.web.port
    if taken := strangers(HOST, port, (CONSOLE_USER,)):
        complain(
            f"port {port} belongs to {taken[0]}, not to the console: "
            "that user could use the address to sign in as you",
            "end that program, then: systemctl restart kagemusha-console",
        )
        return exits.REFUSED
    if not holders(HOST, port):  # a console in a network of its own can't be seen from here
        complain(
            f"nothing listens on port {port} here: a console that starts later refuses this address",
            "systemctl enable --now kagemusha-console; then ask for a new address",
        )
    secret = bytes.fromhex(settings.secrets[0])
    address = f"{address_of(settings, settings.node)}/#token={tokens.write(token, secret)}"
    tunnels = {node: f"ssh -N -L {port}:{HOST}:{port} {node}" for node, port in ports.items()}
    if settings.web is not None:
        tunnels.clear()
    if options.json:
        print_json({"address": address, "tunnels": tunnels})
        return exits.OK
    if not tunnels:
        say(f"Open, once and within {tokens.LINK_S // 60} minutes:\n  {address}")
        return exits.OK
    others = [tunnel for node, tunnel in tunnels.items() if node != settings.node]
    say(f"On your own machine, keep this running:\n  {tunnels[settings.node]}")
    if others:
        say("and, so that the page still works when this node dies:\n  " + "\n  ".join(others))
    say(f"Then open, once and within {tokens.LINK_S // 60} minutes:\n  {address}")
    return exits.OK


def show_password(options: Namespace) -> int:
    """Ask for a password, and print what the configuration has of it."""
    from agent.api.transport.passwords import written  # noqa: PLC0415

    if sys.stdin.isatty():
        password = getpass("password: ")
        if password != getpass("once more: "):
            complain("the two passwords differ")
            return exits.REFUSED
    else:
        password = sys.stdin.readline().rstrip("\n")
    if len(password) < SHORTEST_PASSWORD:
        complain(f"write a password of {SHORTEST_PASSWORD} characters or more")
        return exits.REFUSED
    if options.json:
        print_json({"text": written(password)})
    else:
        say(f'password = "{written(password)}"')
    return exits.OK


def serve(options: Namespace) -> int:
    """Run the console until it is told to end (what its service unit starts)."""
    from agent.console.server import serve as run  # noqa: PLC0415
    from agent.system import log  # noqa: PLC0415

    log.begin()
    asyncio.run(run(options.agent))
    return exits.OK
