"""docs/reference/cli.md: every verb and option of `kage`, as its parser has them."""

from __future__ import annotations

from argparse import Action
from collections.abc import Iterable, Iterator

from agent.cli.exits import MEANINGS
from agent.cli.parser import build_parser
from agent.cli.parser.introspection import Verb, explained, shared_options, shown, verbs
from agent.cli.setup.doctor import KAGE_CHECK
from agent.doctor.checks import CHECKS

INTRODUCTION = """\
# Every verb of `kage`

Written from the code by `make reference`; a test compares the two. What the verbs print, and when to use
which: [cli.md](../cli.md). `kage --version` prints the version, too.

Every verb takes these options, before or after its name:
"""
DOCTOR = f"""\
### What `kage doctor` looks at

The account is looked at where the configuration calls AWS. Network ACLs, prefix lists and other accounts
aren't.

| check | group | what must be so |
|---|---|---|
| `{KAGE_CHECK}` | configuration | all that `kage check` looks for |
"""


def page() -> str:
    """The whole page: options of all verbs, exit codes, then verb by verb."""
    parser = build_parser()
    codes = [f"| {code} | {meaning} |" for code, meaning in MEANINGS.items()]
    return "\n".join(
        [
            INTRODUCTION,
            *_table(shared_options(parser)),
            "## Exit codes\n",
            "| code | meaning |",
            "|---|---|",
            *codes,
            "",
            *(line for verb in verbs(parser) for line in _section(verb)),
        ]
    )


def _section(verb: Verb) -> Iterator[str]:
    level = "###" if " " in verb.name else "##"
    yield f"{level} `kage {verb.name}`\n"
    yield f"{verb.summary[:1].upper()}{verb.summary[1:]}.\n"
    yield f"```\n{verb.usage}\n```\n"
    yield from _table((*verb.arguments, *verb.options))
    if verb.name == "doctor":
        yield DOCTOR + "".join(f"| `{each.name}` | {each.group} | {each.summary} |\n" for each in CHECKS)


def _table(actions: Iterable[Action]) -> Iterator[str]:
    if rows := [f"| `{shown(each)}` | {explained(each)} |" for each in actions]:
        yield from ("| | |", "|---|---|", *rows, "")
