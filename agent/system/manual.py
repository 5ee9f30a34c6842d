"""The place of the manual in this installation, for messages that refer to one of its pages."""

import site
import sys
from pathlib import Path

_PACKAGE_PREFIX = "/opt/kagemusha"
_DIRECTORY = "share/doc/kagemusha"
_INDEX = "docs/README.md"


def find_manual(code: Path, prefix: str, user_prefix: str) -> Path:
    """Return the directory that contains `docs` and `examples`.

    `code` contains the package `agent`, and the prefixes are those at which pip installs data files. For a
    checkout, the result is empty, so that a page is named by its path in the repository.
    """
    if prefix.endswith(_PACKAGE_PREFIX):  # The package may only be unpacked, for `kage upgrade --plan`.
        return Path(f"{prefix.removesuffix(_PACKAGE_PREFIX)}/usr", _DIRECTORY)
    if (code / "pyproject.toml").exists() and (code / _INDEX).exists():
        return Path()
    if code.is_relative_to(user_prefix) and not code.is_relative_to(prefix):
        return Path(user_prefix, _DIRECTORY)
    if code.is_relative_to("/usr/local") and prefix == "/usr":  # The system's pip uses another prefix.
        return Path("/usr/local", _DIRECTORY)
    return Path(prefix, _DIRECTORY)


_MANUAL = find_manual(Path(__file__).parents[2], sys.prefix, site.getuserbase())


def page(path: str) -> str:
    """Return the installed path of the page that has `path` in the repository."""
    return str(_MANUAL / path)
