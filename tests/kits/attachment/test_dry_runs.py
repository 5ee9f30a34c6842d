"""Static check that kits use the non-expiring authority `ALWAYS` only for dry runs."""

import ast
from collections.abc import Iterator
from pathlib import Path

import recovery_kits

SOURCES = sorted(Path(recovery_kits.__file__).parent.rglob("*.py"))


def uses(source: str) -> Iterator[tuple[int, bool]]:
    """Yield the line of each use of `ALWAYS`, and whether it is inside a call with a literal
    `DryRun=True`.
    """
    if "ALWAYS" not in source:
        return
    tree = ast.parse(source)
    dry = {
        id(node)
        for call in ast.walk(tree)
        if isinstance(call, ast.Call)
        and any(word.arg == "DryRun" and ast.unparse(word.value) == "True" for word in call.keywords)
        for node in ast.walk(call)
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and node.id == "ALWAYS":
            yield node.lineno, id(node) in dry


def test_kits_use_non_expiring_authority_only_for_dry_runs() -> None:
    found = {
        (path.name, line): dry
        for path in SOURCES
        if path.name != "tools.py"  # This file defines ALWAYS as the default outside an agent.
        for line, dry in uses(path.read_text())
    }
    assert found
    assert [place for place, dry in found.items() if not dry] == []


def test_scanner_detects_non_expiring_authority_outside_dry_run() -> None:
    assert list(uses("ec2('attach_volume', authority=ALWAYS, DryRun=dry)")) == [(1, False)]
    assert list(uses("ec2('attach_volume', ALWAYS, DryRun=True)")) == [(1, True)]
