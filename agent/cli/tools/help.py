"""`kage help`: what a verb does and how it is written, as `kage VERB --help` says it."""

from __future__ import annotations

from argparse import Namespace

from agent.cli import exits
from agent.cli.parser import build_parser
from agent.cli.parser.introspection import verbs
from agent.cli.ui.terminal import complain, print_text


def show_help(options: Namespace) -> int:
    """Of one verb, or of `kage` itself."""
    parser, name = build_parser(), " ".join(options.verb)
    known = {"": parser} | {verb.name: verb.parser for verb in verbs(parser)}
    if name not in known:
        complain(f'there is no verb "{name}"', "`kage help` names them all")
        return exits.USAGE
    text = known[name].format_help()
    return print_text(text, json=options.json)
