"""Installs tools that have a virtual environment of their own, because their dependencies are large."""

import fcntl
import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

from requirements import prepare
from tests.machines.machine import PROJECT

TIMEOUT_S = 500.0


def install(name: str, python: str = sys.executable) -> Path:
    """Install requirements/NAME.lock in build/NAME if necessary, and return the directory of its programs."""
    lock, venv = PROJECT / f"requirements/{name}.lock", PROJECT / "build" / name
    with lock.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        stamp, wanted = venv / "lock", hashlib.sha256(file.read()).hexdigest()
        if not stamp.exists() or stamp.read_text() != wanted:
            shutil.rmtree(venv, ignore_errors=True)
            subprocess.run([python, "-m", "venv", "--without-pip", venv], check=True, timeout=TIMEOUT_S)
            options = ("--require-hashes", "--no-build", "--requirement", str(lock))
            prepare.fetch(*prepare.uv_install(venv / "bin/python", *options))
            stamp.write_text(wanted)
    return venv / "bin"
