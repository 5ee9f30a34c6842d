"""`kage console`: print a sign-in link for the web console, hash a password, or run the console's server."""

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
    """Print a single-use sign-in link for this node's web console, and any SSH tunnels needed to reach it."""
    from agent.api.transport import tokens  # noqa: PLC0415
    from agent.console.server import address_of  # noqa: PLC0415 (loads a web server)

    settings = AgentClient(options.socket).console()
    user = options.user or user_here()
    admin_token = ""
    if options.role == "administrator" and settings.rights:
        key = bytes.fromhex(settings.rights[0])
        admin_token = tokens.write(tokens.make("right", user, options.role), key)
    token = tokens.make("link", user, options.role, node=settings.node, right=admin_token)
    ports = {node: port_of(settings.nodes, node) for node in settings.nodes}
    port = ports[settings.node] if settings.web is None else settings.web.port
    if taken := strangers(HOST, port, (CONSOLE_USER,)):
        complain(
            f"port {port} is in use by {taken[0]}, not by the console, "
            "so that user could use the sign-in link to impersonate you",
            "stop that program, then run: systemctl restart kagemusha-console",
        )
        return exits.REFUSED
    # This is only a warning, because a console in a separate network namespace is not visible here.
    if not holders(HOST, port):
        complain(
            f"no console is listening on port {port}, and a console started later will reject this link",
            "run `systemctl enable --now kagemusha-console`, then request a new link",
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
        say(f"Open this single-use link within {tokens.LINK_S // 60} minutes:\n  {address}")
        return exits.OK
    others = [tunnel for node, tunnel in tunnels.items() if node != settings.node]
    say(f"On your workstation, keep this SSH tunnel running:\n  {tunnels[settings.node]}")
    if others:
        say("To keep the console working if this node fails, also run:\n  " + "\n  ".join(others))
    say(f"Then open this single-use link within {tokens.LINK_S // 60} minutes:\n  {address}")
    return exits.OK


def show_password(options: Namespace) -> int:
    """Read a console password from the terminal or stdin, and print its hash for the configuration file."""
    from agent.api.transport.passwords import written  # noqa: PLC0415

    if sys.stdin.isatty():
        password = getpass("Password: ")
        if password != getpass("Repeat the password: "):
            complain("the passwords do not match")
            return exits.REFUSED
    else:
        password = sys.stdin.readline().rstrip("\n")
    if len(password) < SHORTEST_PASSWORD:
        complain(f"the password must have at least {SHORTEST_PASSWORD} characters")
        return exits.REFUSED
    if options.json:
        print_json({"text": written(password)})
    else:
        say(f'password = "{written(password)}"')
    return exits.OK


def serve(options: Namespace) -> int:
    """Run the web console's server until it is stopped. The console's systemd unit runs this subcommand."""
    from agent.console.server import serve as run  # noqa: PLC0415
    from agent.system import log  # noqa: PLC0415

    log.begin()
    asyncio.run(run(options.agent))
    return exits.OK
