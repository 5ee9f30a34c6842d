"""Tests for the references of messages to the manual."""

import ast
import re
from pathlib import Path

import pytest

from agent.system.manual import find_manual
from tests.packaging.pages import ROOT, referenced_pages

PAGE = re.compile(r"\b(docs|examples|recovery_kits)/[\w/-]+\.md")


@pytest.mark.parametrize(
    ("code", "prefix", "expected"),
    [
        ("/opt/kagemusha/lib/python3.11/site-packages", "/opt/kagemusha", "/usr/share/doc/kagemusha"),
        ("/new/opt/kagemusha/lib/site-packages", "/new/opt/kagemusha", "/new/usr/share/doc/kagemusha"),
        ("/srv/env/lib/python3.11/site-packages", "/srv/env", "/srv/env/share/doc/kagemusha"),
        ("/usr/local/lib/python3.11/dist-packages", "/usr", "/usr/local/share/doc/kagemusha"),
        ("/home/a/.local/lib/python3.11/site-packages", "/usr", "/home/a/.local/share/doc/kagemusha"),
        (
            "/home/a/.local/env/lib/site-packages",
            "/home/a/.local/env",
            "/home/a/.local/env/share/doc/kagemusha",
        ),
        (ROOT, "/srv/env", "."),
    ],
)
def test_manual_is_found_where_each_installation_puts_it(code, prefix, expected):
    assert find_manual(Path(code), prefix, "/home/a/.local") == Path(expected)


def test_every_referenced_page_exists():
    pages = referenced_pages()
    assert len(pages) > 15
    assert [page for page in pages if not (ROOT / page).is_file()] == []


@pytest.mark.slow
def test_no_message_names_a_page_only_by_its_path_in_the_repository():
    found = []
    for path in (*ROOT.glob("agent/**/*.py"), *ROOT.glob("recovery_kits/**/*.py")):
        source = path.read_text()
        if not PAGE.search(source) or path.name == "manual.py":
            continue
        nodes = list(ast.walk(ast.parse(source)))
        excused = {node.value for node in nodes if isinstance(node, ast.Expr)}  # These are docstrings.
        excused.update(
            node.args[0] for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) == "page"
        )
        found += [
            f"{path}: {node.value}"
            for node in nodes
            if isinstance(node, ast.Constant) and node not in excused and PAGE.search(str(node.value))
        ]
    assert found == []
