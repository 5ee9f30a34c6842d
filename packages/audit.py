"""Check the runtime dependencies for known vulnerabilities, and the pinned interpreter for updates.

An audit that cannot reach the advisories must not pass. The audit therefore first checks that a version with
a known vulnerability is reported as vulnerable.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from packages.target import RUNTIME_LOCK
from requirements.interpreter import InterpreterError, Pin

TIMEOUT_S = 300
KNOWN_VULNERABLE = "urllib3==1.24.1"  # CVE-2019-11324
# Advisories that do not affect the agent, each with the reason for ignoring it.
IGNORED: dict[str, str] = {}


def main(argv: Sequence[str]) -> int:
    """Run the audit and return the exit code.

    The code is 0 if no vulnerability is known, 1 if pip-audit reports one or fails or if the pin is outdated,
    and 3 if the advisories or conda-forge are unreachable. With --if-reachable, only pip-audit can fail.
    """
    parser = argparse.ArgumentParser(prog="python -m packages.audit", description=__doc__)
    parser.add_argument(
        "--if-reachable", action="store_true", help="only warn of an outdated pin or an unreachable service"
    )
    options = parser.parse_args(argv)
    pin_code, library_code = _audit_pin(), _audit_libraries()
    if options.if_reachable:
        return int(library_code == 1)
    return 1 if 1 in {pin_code, library_code} else pin_code or library_code


def _audit_pin() -> int:
    pin = Pin.read()
    try:
        changes = pin.find_newest().list_changes(pin)
    except InterpreterError as error:
        sys.stderr.write(f"audit: NOT AUDITED: {error}\n")
        return 3
    if changes:
        sys.stderr.write(
            f"audit: WARNING: the pinned interpreter is outdated. conda-forge has {', '.join(changes)}.\n"
            "audit: run `make packages ARGS=--newest-python`, and commit requirements/interpreter.json.\n"
        )
    return int(bool(changes))


def _audit_libraries() -> int:
    if not advisories_reachable():
        sys.stderr.write(
            "audit: NOT AUDITED: PyPI's advisories are unreachable from this host.\n"
            "audit: run `make audit` with access to https://pypi.org/pypi/. A release requires the audit.\n"
        )
        return 3
    result = _pip_audit(
        "--strict", "--require-hashes", "--requirement", str(RUNTIME_LOCK), *_ignore_options()
    )
    sys.stdout.write(result.stdout + result.stderr)
    return 1 if result.returncode else 0


def advisories_reachable() -> bool:
    """Return whether the advisories are reachable, by auditing a version that is known to be vulnerable."""
    with TemporaryDirectory(prefix="kagemusha-audit-") as directory:
        (requirements := Path(directory) / "hole.txt").write_text(KNOWN_VULNERABLE)
        # The empty cache directory prevents a cached response from hiding an outage.
        arguments = ("--no-deps", "--aliases", "--cache-dir", directory, "--requirement", str(requirements))
        return "CVE-2019-11324" in _pip_audit(*arguments).stdout


def _ignore_options() -> list[str]:
    return [argument for advisory in IGNORED for argument in ("--ignore-vuln", advisory)]


def _pip_audit(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [
            sys.executable,
            "-m",
            "pip_audit",
            "--disable-pip",
            "--progress-spinner=off",
            "--timeout=15",
            *arguments,
        ],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
