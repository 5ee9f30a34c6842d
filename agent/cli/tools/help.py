"""`kage help`: print the same usage text as `kage SUBCOMMAND --help`."""

from argparse import Namespace

from agent.cli.parser import build_parser, suggest
from agent.cli.parser.introspection import iter_subcommands
from agent.terminal import exits
from agent.terminal.output import print_error, print_text


def show_help(options: Namespace) -> int:
    """Print the help of one subcommand, or of `kage` itself if none is given."""
    parser, name = build_parser(), " ".join(options.verb)
    parsers = {"": parser} | {subcommand.name: subcommand.parser for subcommand in iter_subcommands(parser)}
    if name not in parsers:
        print_error(
            f'unknown subcommand "{name}"{suggest(name, parsers)}', "`kage help` lists the subcommands"
        )
        return exits.USAGE
    text = parsers[name].format_help()
    return print_text(text, json=options.json)
