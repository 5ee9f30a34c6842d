"""Generator of docs/reference/cli.md, which lists every subcommand and option of the `kage` parser."""

from argparse import Action, ArgumentParser
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator

from agent.cli.parser import build_parser
from agent.cli.parser.introspection import (
    Subcommand,
    format_argument,
    format_argument_help,
    iter_subcommands,
    shared_options,
)
from agent.cli.parser.overview import grouped_subcommands
from agent.cli.setup import snapshot_doctor
from agent.cli.setup.doctor import KAGE_CHECK
from agent.doctor.checks import CHECKS
from agent.terminal.exits import MEANINGS

INTRODUCTION = """\
# `kage` command reference

This page is generated from the code by `make reference`. A test checks that it is up to date.

[Monitor a cluster](../how-to/monitor.md) and [Move, stop or restart a service](../how-to/switch-over.md) show
how to use the main subcommands, and [Status output](status.md) explains what `kage status` prints.
`kage --version` also prints the version.

Every subcommand accepts the following options, before or after its name:
"""
COMMON = """\
## Common arguments

A usage line shows all arguments of its subcommand. An argument that the table below that line omits is
described with the parent command, such as `kage mirror`, or else here.
"""
ALIASES = """\
## Aliases

An argument of an alias is described only if it differs from that of the command to which the alias refers.
"""
MIN_COMMON_USES = 3
DOCTOR = f"""\
### Checks of `kage doctor`

The AWS account is checked only if the configuration uses AWS. Network ACLs, prefix lists and other accounts
are not checked.

| check | group | requirement |
|---|---|---|
| `{KAGE_CHECK}` | configuration | all checks of `kage check` pass |
"""


def page() -> str:
    """Return the Markdown page: the shared arguments, the exit codes, and one section per subcommand."""
    parser = build_parser()
    subcommands = list(iter_subcommands(parser))
    commands = defaultdict[str, list[Subcommand]](list)
    for subcommand in subcommands:
        if not subcommand.alias_of:
            commands[subcommand.name.split()[0]].append(subcommand)
    common = _common_rows(_rows(*family) for family in commands.values())
    codes = [f"| {code} | {meaning} |" for code, meaning in MEANINGS.items()]
    return "\n".join(
        [
            INTRODUCTION,
            *_table(map(_row, shared_options(parser))),
            COMMON,
            *_table(common.values()),
            "## Exit codes\n",
            "| code | meaning |",
            "|---|---|",
            *codes,
            "",
            *_overview(parser),
            *(line for family in commands.values() for line in _command(family, common)),
            ALIASES,
            *_aliases(subcommands),
        ]
    )


def _common_rows(tables: Iterable[list[str]]) -> dict[str, str]:
    """Map each argument to its most frequent row, if enough of `tables` have that row."""
    counts = Counter(row for table in tables for row in table)
    common = dict[str, str]()
    for row, count in counts.most_common():
        if count >= MIN_COMMON_USES:
            common.setdefault(row.split("`")[1], row)
    return dict(sorted(common.items()))


def _command(family: list[Subcommand], common: dict[str, str]) -> Iterator[str]:
    """Yield the sections of a command and of its actions. The command describes what its actions share."""
    command, *actions = family
    shared = _common_rows(map(_rows, actions))
    own_rows = dict.fromkeys([*_rows(command), *shared.values()])
    yield from _section(command, [row for row in own_rows if row not in common.values()])
    inherited = (common | shared).values()
    for action in actions:
        yield from _section(action, [row for row in _rows(action) if row not in inherited])


def _aliases(subcommands: list[Subcommand]) -> Iterator[str]:
    for alias in subcommands:
        if alias.alias_of:
            known = _rows(*(target for target in subcommands if f"`kage {target.name}`" in alias.alias_of))
            yield from _section(alias, [row for row in _rows(alias) if row not in known])


def _overview(parser: ArgumentParser) -> Iterator[str]:
    yield from ("## Subcommands by task\n", "| task | subcommands |", "|---|---|")
    for title, group in grouped_subcommands(parser).items():
        yield f"| {title} | {', '.join(f'[`{name}`](#kage-{name})' for name in group)} |"
    yield ""


def _section(verb: Subcommand, rows: list[str]) -> Iterator[str]:
    level = "###" if " " in verb.name or verb.alias_of else "##"
    yield f"{level} `kage {verb.name}`\n"
    yield f"{verb.summary[:1].upper()}{verb.summary[1:]}.\n"
    if verb.arguments or verb.options:
        yield f"```\n{verb.usage}\n```\n"
    yield from _table(rows)
    if verb.name == "doctor":
        checks = [(check.name, check.group, check.summary) for check in CHECKS]
        checks += [(name, snapshot_doctor.GROUP, text) for name, text in snapshot_doctor.SUMMARIES.items()]
        yield DOCTOR + "".join(f"| `{name}` | {group} | {summary} |\n" for name, group, summary in checks)


def _rows(*subcommands: Subcommand) -> list[str]:
    """Return the distinct table rows of the arguments of `subcommands`."""
    actions = (action for verb in subcommands for action in (*verb.arguments, *verb.options))
    return list(dict.fromkeys(map(_row, actions)))


def _row(action: Action) -> str:
    return f"| `{format_argument(action)}` | {format_argument_help(action)} |"


def _table(rows: Iterable[str]) -> Iterator[str]:
    if lines := list(rows):
        yield from ("| argument | description |", "|---|---|", *lines, "")
