"""Generate the manual page kage(1) from the command-line parser."""

from __future__ import annotations

from argparse import Action
from collections.abc import Iterable, Iterator

from agent.cli.exits import MEANINGS
from agent.cli.parser import CONFIG, KEY_FILE, SOCKET, STATE_DIR, build_parser
from agent.cli.parser.introspection import explained, shared_options, shown, verbs

FILES = {
    CONFIG: "The cluster configuration, which is identical on every node.",
    str(KEY_FILE): "The cluster key.",
    SOCKET: "The agent's API socket.",
    STATE_DIR: "The node's persistent state, including its votes. Never restore it from a backup.",
}
ENVIRONMENT = {
    "KAGE_CONFIG": "The default for --config.",
    "KAGE_LANG": "Set to ja to show events, timelines and the first lines of the status in Japanese.",
    "KAGE_SOCKET": "The default for --socket.",
    "NO_COLOR": "Disables colour output on a terminal.",
}


def page(version: str) -> str:
    """Return the manual page as roff source that uses the man macros."""
    parser = build_parser()
    return "\n".join(
        [
            f'.TH KAGE 1 "" "Kagemusha {_text(version)}" "Kagemusha"',
            ".SH NAME",
            r"kage \- manage a Kagemusha high\-availability cluster on AWS",
            ".SH SYNOPSIS",
            r".B kage",
            "SUBCOMMAND [ARGUMENTS] [OPTIONS]",
            ".SH GLOBAL OPTIONS",
            *_options(shared_options(parser)),
            ".SH SUBCOMMANDS",
            *(
                line
                for subcommand in verbs(parser)
                for line in (
                    f".SS {_text(subcommand.usage)}",
                    _text(f"{subcommand.summary[:1].upper()}{subcommand.summary[1:]}."),
                    *_options((*subcommand.arguments, *subcommand.options)),
                )
            ),
            ".SH EXIT STATUS",
            *_table({str(code): meaning.replace("`", "") for code, meaning in MEANINGS.items()}),
            ".SH ENVIRONMENT",
            *_table(ENVIRONMENT),
            ".SH FILES",
            *_table(FILES),
            "",
        ]
    )


def _options(actions: Iterable[Action]) -> Iterator[str]:
    return _table({shown(action): explained(action) for action in actions})


def _table(rows: dict[str, str]) -> Iterator[str]:
    for name, text in rows.items():
        yield from (".TP", f".B {_text(name)}", _text(text))


def _text(text: str) -> str:
    """Escape `text` for roff, including a leading character that roff would interpret as a request."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-").replace('"', r"\(dq").replace("…", "...")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
