"""`kage kit new`: generate a Python package with a working recovery kit, as a template for a custom kit."""

import re
from argparse import Namespace
from pathlib import Path
from string import Template

from agent.api.reports import AnswerReport
from agent.config.toml.values import show
from agent.system.text import shell_word
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
from recovery_kits.registry import kits

TEMPLATES = Path(__file__).with_name("kit_template")
AGENTS_PYTHON = "/opt/kagemusha/bin/python"  # The agent's interpreter in the .deb and .rpm packages.
FILES = {  # The output path for each template; {} is replaced by the module's name.
    "kit.py": "{}/__init__.py",
    "example.toml": "{}/example.toml",
    "test.py": "test_{}.py",
    "pyproject.toml": "pyproject.toml",
    "README.md": "README.md",
}


def make_kit(options: Namespace) -> int:
    """Write a new kit package into a new directory named after the kit. Existing files are never changed."""
    kind: str = options.name
    if re.fullmatch(r"[a-z][a-z0-9]*(-[a-z0-9]+)*", kind) is None:
        print_error(
            f"invalid kit name {show(kind)}",
            "use lower-case letters, digits and hyphens, such as oracle or our-queue",
        )
        return exits.USAGE
    if kind in kits():
        print_error(f"a kit named {show(kind)} already exists", f"kage kit show {kind}")
        return exits.REFUSED
    folder, module = Path(kind), f"{kind.replace('-', '_')}_kit"
    substitutions = {"kind": kind, "module": module, "name": "".join(map(str.capitalize, kind.split("-")))}
    try:
        folder.mkdir()
    except FileExistsError:
        print_error(
            f"{folder.absolute()} already exists",
            "choose a different kit name, or run the command in another directory",
        )
        return exits.REFUSED
    for template, name in FILES.items():
        file = folder / name.format(module)
        file.parent.mkdir(exist_ok=True)
        file.write_text(Template((TEMPLATES / f"{template}.in").read_text()).substitute(substitutions))
    text = (
        f"Created a kit with tests in {folder.absolute()}. Start with {module}/__init__.py and README.md.\n"
        f"Install it on every node: {AGENTS_PYTHON} -m pip "
        f"install --no-deps {shell_word(folder.absolute())}"
    )
    if options.json:
        print_json(AnswerReport(accepted=True, text=text))
    else:
        print_line(text)
    return exits.OK
