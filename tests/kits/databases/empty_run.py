"""A program that starts a database server after emptying /run. Run it only in a private mount namespace.

Usage: empty_run.py KIND FOLDER SETTINGS. It prints the owner of each directory in /run.
"""

import subprocess
import sys
from pathlib import Path

from agent.process.runner import Runner
from recovery_kits.contract import Check
from tests.kits.databases import servers


def main(kind: str, folder: str, settings: str) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"], check=True)
    database: servers.Database = getattr(servers, kind)(Path(folder), Runner(Path(folder, "output")))
    database.kit_type.logs = Path("/nonexistent")
    database.configure(settings)
    try:
        database.restore()
        assert database.check() == Check.ok()
    finally:
        database.remove()
    sys.stdout.write(" ".join(f"{path}:{path.owner()}" for path in sorted(Path("/run").iterdir())))


if __name__ == "__main__":
    main(*sys.argv[1:])
