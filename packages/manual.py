"""Generate the manual page kage(1) from the command-line parser."""

from argparse import Action
from collections.abc import Iterable, Iterator

from agent.cli.parser import CONFIG, KEY_FILE, SOCKET, STATE_DIR, build_parser
from agent.cli.parser.introspection import (
    format_argument,
    format_argument_help,
    iter_subcommands,
    shared_options,
)
from agent.terminal.exits import MEANINGS

FILES = {
    CONFIG: "The cluster configuration, which is identical on every node.",
    str(KEY_FILE): "The cluster key.",
    SOCKET: "The agent's API socket.",
    STATE_DIR: "The node's persistent state, including its votes. Never restore it from a backup.",
}
ENVIRONMENT = {
    "KAGE_CONFIG": "The default for --config.",
    "KAGE_CONSOLE_PORT": "The port of the first node's web console, instead of 7441. `kage demo` sets it.",
    "KAGE_LANG": "Set to ja to show events, timelines and the first lines of the status in Japanese.",
    "KAGE_SOCKET": "The default for --socket.",
    "KAGE_STATE_DIR": "The default for --state-dir.",
    "NO_COLOR": "Disables colour output on a terminal.",
}


def render_page(version: str) -> str:
    """Return the manual page as roff source that uses the man macros."""
    parser = build_parser()
    return "\n".join(
        [
            f'.TH KAGE 1 "" "Kagemusha {_escape(version)}" "Kagemusha"',
            ".SH NAME",
            r"kage \- manage a Kagemusha high\-availability cluster on AWS",
            ".SH SYNOPSIS",
            r".B kage",
            "SUBCOMMAND [ARGUMENTS] [OPTIONS]",
            ".SH GLOBAL OPTIONS",
            *_option_rows(shared_options(parser)),
            ".SH SUBCOMMANDS",
            *(
                line
                for subcommand in iter_subcommands(parser)
                for line in (
                    f".SS {_escape(subcommand.usage)}",
                    _escape(f"{subcommand.summary[:1].upper()}{subcommand.summary[1:]}."),
                    *_option_rows((*subcommand.arguments, *subcommand.options)),
                )
            ),
            ".SH EXIT STATUS",
            *_tagged_paragraphs({str(code): meaning.replace("`", "") for code, meaning in MEANINGS.items()}),
            ".SH ENVIRONMENT",
            *_tagged_paragraphs(ENVIRONMENT),
            ".SH FILES",
            *_tagged_paragraphs(FILES),
            "",
        ]
    )


def _option_rows(actions: Iterable[Action]) -> Iterator[str]:
    return _tagged_paragraphs({format_argument(action): format_argument_help(action) for action in actions})


def _tagged_paragraphs(rows: dict[str, str]) -> Iterator[str]:
    for name, text in rows.items():
        yield from (".TP", f".B {_escape(name)}", _escape(text))


def _escape(text: str) -> str:
    """Escape `text` for roff, including a leading character that roff would interpret as a request."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-").replace('"', r"\(dq").replace("…", "...")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
