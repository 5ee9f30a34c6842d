"""`kage kit new`: a package with a kit that works, to begin one's own with."""

from __future__ import annotations

import re
from argparse import Namespace
from pathlib import Path
from string import Template

from agent.api.reports import AnswerReport
from agent.cli import exits
from agent.cli.ui.terminal import complain, print_json, say
from agent.config.toml.values import show
from recovery_kits.registry import kits

TEMPLATES = Path(__file__).with_name("kit_template")
AGENTS_PYTHON = "/opt/kagemusha/bin/python"  # as the packages install it
FILES = {  # by template; {} is the module's name
    "kit.py": "{}/__init__.py",
    "example.toml": "{}/example.toml",
    "test.py": "test_{}.py",
    "pyproject.toml": "pyproject.toml",
    "README.md": "README.md",
}


def make_kit(options: Namespace) -> int:
    """Write it into a new folder of that name; what is there already is never touched."""
    kind: str = options.name
    if re.fullmatch(r"[a-z][a-z0-9]*(-[a-z0-9]+)*", kind) is None:
        complain(
            f"{show(kind)} can't be a kit's name", "write it in small letters, such as oracle or our-queue"
        )
        return exits.USAGE
    if kind in kits():
        complain(f"there is a kit {show(kind)} already", f"kage kit show {kind}")
        return exits.REFUSED
    folder, module = Path(kind), f"{kind.replace('-', '_')}_kit"
    words = {"kind": kind, "module": module, "name": "".join(map(str.capitalize, kind.split("-")))}
    try:
        folder.mkdir()
    except FileExistsError:
        complain(f"{folder.absolute()} is there already", "choose another name, or go to another folder")
        return exits.REFUSED
    for template, name in FILES.items():
        file = folder / name.format(module)
        file.parent.mkdir(exist_ok=True)
        file.write_text(Template((TEMPLATES / f"{template}.in").read_text()).substitute(words))
    text = (
        f"{folder.absolute()}: a kit with its tests; begin with {module}/__init__.py and README.md\n"
        f"On every node, install it: pip --python {AGENTS_PYTHON} install --no-deps {folder.absolute()}"
    )
    if options.json:
        print_json(AnswerReport(accepted=True, text=text))
    else:
        say(text)
    return exits.OK
