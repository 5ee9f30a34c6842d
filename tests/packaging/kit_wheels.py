"""Wheels of a user's own kit and of its libraries, which are written without a build backend."""

import zipfile
from pathlib import Path
from string import Template

from agent.cli.tools.kit_new import TEMPLATES

# The module that `kage kit new till` writes. Its kit manages the symbolic link `path` to `target`.
KIT = Template((TEMPLATES / "kit.py.in").read_text()).substitute(kind="till", name="Till")


def add_metadata(name: str, version: str, files: dict[str, str]) -> dict[str, str]:
    """Return all files of a distribution by their paths. It provides the kit `till` if that is its name."""
    metadata = f"{name}-{version}.dist-info"
    files = files | {
        f"{metadata}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{metadata}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    if name == "till":
        files[f"{metadata}/entry_points.txt"] = "[kagemusha.recovery_kits]\ntill = till:TillKit\n"
    files[f"{metadata}/RECORD"] = "".join(f"{path},,\n" for path in (*files, f"{metadata}/RECORD"))
    return files


def build_wheel(folder: Path, name: str, version: str, files: dict[str, str]) -> Path:
    """Write a wheel with `files`, and return its path."""
    with zipfile.ZipFile(wheel := folder / f"{name}-{version}-py3-none-any.whl", "w") as archive:
        for path, text in add_metadata(name, version, files).items():
            archive.writestr(path, text)
    return wheel
