"""Record every module of the product with its top-level classes and public functions, in modules.json."""

from __future__ import annotations

import ast
import json
import sys
from pathlib import Path

import agent

ROOT = Path(agent.__file__).parents[1]


def definitions(path: Path) -> dict[str, list[str]]:
    """List the classes and public functions that a source file defines."""
    body = ast.parse(path.read_text()).body
    functions = (node.name for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return {
        "classes": [node.name for node in body if isinstance(node, ast.ClassDef)],
        "functions": [name for name in functions if not name.startswith("_")],
    }


def main(folder: Path) -> None:
    """Write modules.json, one module per line."""
    lines = []
    for path in sorted([*(ROOT / "agent").rglob("*.py"), *(ROOT / "recovery_kits").rglob("*.py")]):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        lines.append(f"{json.dumps(name)}: {json.dumps(definitions(path))}")
    (folder / "modules.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
