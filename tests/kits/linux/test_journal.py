"""The reader of the journal, with a model of the journalctl of old and new versions of systemd."""

import asyncio
import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Any

import pytest

from agent.system.systemd.journal import TEXT, build_command, restore_order
from recovery_kits.linux.journal import Journal, Period, read_units
from recovery_kits.sdk.output import COMPLETE_UP_TO, IncompleteOutputError

UNIT = "shop.service"
FATAL = "FATAL: the checksum does not match"
ENDING = {
    "MESSAGE": "Main process exited, code=exited, status=1/FAILURE",
    "UNIT": UNIT,
    "EXIT_CODE": "exited",
    "EXIT_STATUS": "1",
    "INVOCATION_ID": "1",
}


def output(text: str, run: str = "1") -> dict[str, str]:
    return {"MESSAGE": text, "_SYSTEMD_UNIT": UNIT, "_SYSTEMD_INVOCATION_ID": run}


def read(entries: list[dict[str, str]]) -> Journal:
    """Read entries that arrive 50 times a second, as systemd 253 and earlier would print them."""
    stamped = [{**entry, "__REALTIME_TIMESTAMP": str(index * 20_000)} for index, entry in enumerate(entries)]

    async def run(*argv: str, env: Mapping[str, str]) -> str:
        options = dict(argument.partition("=")[::2] for argument in argv)
        since, until = (float(options[name][1:]) * 1e6 for name in ("--since", "--until"))
        found: list[dict[str, Any]] = [
            {name: text if len(text) < 4_096 or "--all" in options else None for name, text in entry.items()}
            for entry in stamped
            if since <= int(entry["__REALTIME_TIMESTAMP"]) <= until
            and ("UNIT" not in options or "UNIT" in entry)
        ]
        text = "\n".join(
            map(json.dumps, found[:: -1 if "--reverse" in options else 1][: int(options["--lines"])])
        )
        if len(text) > (COMPLETE_UP_TO.get() or 0):
            raise IncompleteOutputError("too much output")
        return text

    return asyncio.run(read_units(run, [UNIT], Period(0, 3_600)))


@pytest.mark.parametrize("later", [0, 300, 2_000])
def test_last_words_of_busy_service_are_read_despite_its_restart(later: int) -> None:
    journal = read([*[output("GET /")] * 2_000, output(FATAL), ENDING, *[output("GET /", "2")] * later])
    assert journal.lines[-2:] == ["GET /", FATAL]
    assert journal.exit == f"the main process of {UNIT} exited with status 1"


def test_long_lines_are_read() -> None:
    line = FATAL + "x" * 40_000
    assert read([*[output("y" * 40_000)] * 120, output(line)]).lines[-1] == line


@pytest.mark.parametrize(("version", "expected"), [(239, "--no-pager"), (245, "--namespace=*")])
def test_namespaces_are_read_if_journalctl_knows_them(tmp_path: Path, version: int, expected: str) -> None:
    program = tmp_path / "journalctl"
    program.write_text(
        f'#!/bin/sh\ncase $1 in --namespace=*) [ {version} -ge 245 ] || exit 1; esac\necho "$1"\n'
    )
    program.chmod(0o755)
    argv = build_command([], output=TEXT)
    assert subprocess.check_output(argv, env={"PATH": str(tmp_path)}, text=True) == f"{expected}\n"


def test_order_is_restored_with_further_lines_beneath_their_entry() -> None:
    random = Random(1)
    for _ in range(100):
        entries = [
            f"{number} a\n" + "  more\n" * random.randrange(3) for number in range(random.randrange(5))
        ]
        assert restore_order("".join(reversed(entries))) == "".join(entries)
