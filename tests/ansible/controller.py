"""An Ansible controller in a directory, which ignores the user's settings."""

import os
import subprocess
from pathlib import Path

from tests.machines.machine import PROJECT
from tests.support import locked_tools

COLLECTION = PROJECT / "ansible"
TIMEOUT_S = 900.0


class Controller:
    """The programs of ansible-core, with `folder` as their home and working directory."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.programs = folder, locked_tools.install("ansible")
        folder.mkdir(parents=True, exist_ok=True)
        self.environment = {
            "PATH": f"{self.programs}:{os.environ['PATH']}",
            "HOME": str(folder),
            "LANG": "C.UTF-8",
            "ANSIBLE_COLLECTIONS_PATH": str(folder / "collections"),
        }

    def run(self, *argv: str, cwd: Path | None = None) -> str:
        """Run a program, assert that it succeeds, and return its output."""
        done = subprocess.run(
            argv,
            cwd=cwd or self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def install_archive(self) -> None:
        """Build the collection's archive, and install it."""
        self.run("ansible-galaxy", "collection", "build", str(COLLECTION))
        (archive,) = self.folder.glob("kagemusha-cluster-*.tar.gz")
        self.run("ansible-galaxy", "collection", "install", "--offline", str(archive))
