"""kage(1), the manual page, made from the parser."""

from __future__ import annotations

from argparse import Action
from collections.abc import Iterable, Iterator

from agent.cli.exits import MEANINGS
from agent.cli.parser import CONFIG, KEY_FILE, SOCKET, STATE_DIR, build_parser
from agent.cli.parser.introspection import explained, shared_options, shown, verbs

FILES = {
    CONFIG: "the cluster's configuration, the same on every node",
    str(KEY_FILE): "the cluster's key",
    SOCKET: "where the agent answers",
    STATE_DIR: "what the node has promised its peers; never restore it from a backup",
}
ENVIRONMENT = {
    "KAGE_CONFIG": "in place of --config",
    "KAGE_LANG": "ja: events, timelines and the first lines of status in Japanese",
    "KAGE_SOCKET": "in place of --socket",
    "NO_COLOR": "no colours on a terminal",
}


def page(version: str) -> str:
    """The page in roff's man macros."""
    parser = build_parser()
    return "\n".join(
        [
            f'.TH KAGE 1 "" "Kagemusha {_text(version)}" "Kagemusha"',
            ".SH NAME",
            r"kage \- look after a cluster of services on AWS",
            ".SH SYNOPSIS",
            r".B kage",
            "VERB [ARGUMENTS] [OPTIONS]",
            ".SH OPTIONS OF EVERY VERB",
            *_options(shared_options(parser)),
            ".SH VERBS",
            *(
                line
                for verb in verbs(parser)
                for line in (
                    f".SS {_text(verb.usage)}",
                    _text(f"{verb.summary[:1].upper()}{verb.summary[1:]}."),
                    *_options((*verb.arguments, *verb.options)),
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
    return _table({shown(each): explained(each) for each in actions})


def _table(rows: dict[str, str]) -> Iterator[str]:
    for name, text in rows.items():
        yield from (".TP", f".B {_text(name)}", _text(text))


def _text(text: str) -> str:
    """Text as roff prints it, also where it begins like a command of roff."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-").replace('"', r"\(dq").replace("…", "...")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
