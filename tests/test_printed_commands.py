"""Tests that the commands which messages suggest quote their paths and other free-form values."""

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.i18n import LANGUAGES, texts
from recovery_kits.linux.script_checks import script_findings

ROOT = Path(__file__).parents[1]
PROGRAMS = r"chmod|chown|mkdir|mkfs|mv|scp|sed|tar|pip|journalctl|systemctl|kage"
# A command starts a message or follows an introduction, and ends with the clause.
COMMAND = re.compile(rf"(?:^|`|[Rr]un |: |&& |; |\(|sudo )((?:{PROGRAMS}) [a-z0-9+-](?:(?![`;,)]|\. ).)*)")
FREE_FORM = re.compile(
    r"(^|[._])(path|file|script|program|source|folder|directory|point|unit|config|parent)$"
)


def unquoted_values(source: str) -> Iterator[str]:
    """Yield the free-form values that an f-string in `source` inserts into a command without quoting."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            template = "".join(
                f"{{{ast.unparse(part.value).removesuffix('.name').partition('(')[0]}}}"
                if isinstance(part, ast.FormattedValue)
                else str(ast.literal_eval(part))
                for part in node.values
            )
            yield from free_form_placeholders(template)


def free_form_placeholders(template: str) -> list[str]:
    names = (name for command in COMMAND.findall(template) for name in re.findall(r"\{(.*?)\}", command))
    return list(filter(FREE_FORM.search, names))


def test_scan_finds_unquoted_value() -> None:
    assert list(unquoted_values('f"{path}: run `chmod +x {script} {shell_word(path)}`"')) == ["script"]


@pytest.mark.slow
def test_commands_in_source_quote_free_form_values() -> None:
    files = [*ROOT.glob("agent/**/*.py"), *ROOT.glob("recovery_kits/**/*.py")]
    sources = {file: text for file in files if re.search(rf"({PROGRAMS}) .*\{{", text := file.read_text())}
    assert [(file.name, name) for file, text in sources.items() for name in unquoted_values(text)] == []


def test_commands_in_catalogues_contain_no_free_form_values() -> None:
    for catalogue in map(texts, LANGUAGES):
        for section in (catalogue.phrase, catalogue.advice, catalogue.why, catalogue.problem, catalogue.page):
            assert [text for text in section.values() if free_form_placeholders(text)] == []


def test_remedy_for_script_keeps_its_path_as_one_word(tmp_path: Path) -> None:
    (script := tmp_path / "My App's $start").write_text("#!/bin/sh\n")
    remedies = [shlex.split(finding.remedy) for finding in script_findings(script)]
    assert ["chmod", "+x", str(script)] in remedies
