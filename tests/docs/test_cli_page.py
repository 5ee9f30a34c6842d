"""Tests that the command reference describes every argument, although it states shared ones only once."""

import re

from agent.cli.parser import build_parser
from agent.cli.parser.introspection import format_argument, format_argument_help, iter_subcommands
from tests.docs import cli_page


def test_nearest_description_of_each_argument_is_its_help():
    sections = dict(re.findall(r"(?ms)^#+ `?([^`\n]+)`?\n(.*?)(?=^#|\Z)", cli_page.page()))
    wrong = []
    for verb in iter_subcommands(build_parser()):
        if verb.alias_of:
            continue
        places = (f"kage {verb.name}", f"kage {verb.name.split()[0]}", "Common arguments")
        for action in (*verb.arguments, *verb.options):
            row = re.compile(rf"(?m)^\| `{re.escape(format_argument(action))}` \| (.*) \|$")
            nearest = next(filter(None, (row.findall(sections[place]) for place in places)), [])
            if format_argument_help(action) not in nearest:
                wrong.append((verb.name, format_argument(action)))
    assert wrong == []
