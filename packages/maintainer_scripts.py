"""Assemble the maintainer scripts of the Debian package and the RPM from the parts in `scripts`."""

import re
import shlex
import sys
from pathlib import Path

from agent.server.views.upgrade_plan import OLDEST_SUPPORTED_RELEASE, format_release
from packages.target import RUNTIME_LOCK
from requirements.interpreter import PYTHON_VERSION

SCRIPTS = Path(__file__).parent / "scripts"
_BEFORE_UNPACKING = {"preinst", "pre"}


def read_scripts(package_format: str) -> dict[str, str]:
    """Return the shell code of each maintainer script of the format "deb" or "rpm", by name."""
    common = (SCRIPTS / "common.sh").read_text()
    locked = re.findall(r"(?m)^([\w.-]+)==", RUNTIME_LOCK.read_text())
    variables = {
        # The Ansible module `info` reads this line from the package.
        "oldest_release": format_release(OLDEST_SUPPORTED_RELEASE),
        "preflight": (SCRIPTS / "preflight.py").read_text(),
        "python_version": PYTHON_VERSION,
        "bundled_distributions": " ".join(["kagemusha", "pip", *locked]),
        "standard_modules": " ".join(sorted(sys.stdlib_module_names)),
        "user_kits": (SCRIPTS / "user_kits.py").read_text(),
    }
    assignments = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    return {
        path.name: f"{common}\n{assignments if path.name in _BEFORE_UNPACKING else ''}{path.read_text()}"
        for path in sorted((SCRIPTS / package_format).iterdir())
    }
