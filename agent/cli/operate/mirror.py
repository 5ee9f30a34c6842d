"""The `kage mirror` subcommands that show a mirror's status or forward a simple command to the agent."""

from argparse import Namespace
from collections.abc import Mapping

from agent.api.client import AgentClient
from agent.cli.ui.mirror import mirrors_page
from agent.guided.mirror_jobs import print_mirror_response
from agent.terminal import exits
from agent.terminal.output import print_json
from agent.terminal.screen import Screen


def show_mirrors(options: Namespace) -> int:
    """Run `kage mirror status`: show every mirror, or only the one whose tag was given."""
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    if options.tag is None:
        mirrors = client.mirrors()
        report: object = mirrors
    else:
        report = client.mirror(options.tag)
        mirrors = [report]
    if options.json:
        print_json(report)
    else:
        screen.show(mirrors_page(mirrors))
    return exits.OK


def send_target_command(options: Namespace) -> int:
    """Send `pause`, `resume`, `resync` or `full-resync` for one target node to the mirror's source."""
    return _send_command(options, options.verb, {"node": options.node})


def send_mirror_command(options: Namespace) -> int:
    """Send `verify`, `grow`, `rebuild-bitmap` or `encrypt`, which apply to all replicas of a mirror."""
    kind = getattr(options, "kind", None)
    return _send_command(options, options.verb, {"kind": kind} if kind else None)


def throttle(options: Namespace) -> int:
    """Run `kage mirror throttle`: limit the mirror's resync rate, in bytes per second."""
    return _send_command(options, "throttle", {"bytes_per_s": options.rate})


def _send_command(options: Namespace, verb: str, body: Mapping[str, object] | None = None) -> int:
    return print_mirror_response(
        options.tag, AgentClient(options.socket).ask_mirror(options.tag, verb, body), json=options.json
    )
