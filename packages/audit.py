"""Check the agent's runtime dependencies against PyPI's vulnerability advisories.

An audit that cannot reach the advisories must not pass. The audit therefore first checks that a version with
a known vulnerability is reported as vulnerable.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from packages.target import ROOT

TIMEOUT_S = 300
LOCK = ROOT / "requirements/runtime.lock"
KNOWN_VULNERABLE = "urllib3==1.24.1"  # CVE-2019-11324
# Advisories that do not affect the agent, each with the reason for ignoring it.
IGNORED: dict[str, str] = {}


def main(argv: Sequence[str]) -> int:
    """Run the audit and return the exit code.

    The code is 0 if no vulnerability is known, 1 if pip-audit reports one or fails, and 3 if the advisories
    are unreachable. With --if-reachable, unreachable advisories give a warning and 0.
    """
    parser = argparse.ArgumentParser(prog="python -m packages.audit", description=__doc__)
    parser.add_argument(
        "--if-reachable", action="store_true", help="warn and exit with 0 if the advisories are unreachable"
    )
    options = parser.parse_args(argv)
    if not advisories_reachable():
        sys.stderr.write(
            "audit: NOT AUDITED: PyPI's advisories are unreachable from this host.\n"
            "audit: run `make audit` with access to https://pypi.org/pypi/. A release requires the audit.\n"
        )
        return 0 if options.if_reachable else 3
    result = _pip_audit("--strict", "--require-hashes", "--requirement", str(LOCK), *_ignore_options())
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
