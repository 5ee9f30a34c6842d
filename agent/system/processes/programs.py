"""Finds the programs that the agent and its recovery kits run, including `kage` itself."""

import shutil
import sys
from pathlib import Path

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# These run a module of this installation. Both flags keep the working directory out of the import path.
PYTHON_MODULE = (sys.executable, "-I" if sys.flags.isolated else "-P", "-m")
KAGE_COMMAND = (*PYTHON_MODULE, "agent.cli.main")


def find_program(name: str) -> str | None:
    """Return the path of a program on the agent's fixed search path, or None if it is not installed.

    The caller's own PATH is ignored, because it lacks the sbin directories for ordinary users, `su` and cron.
    """
    return shutil.which(name, path=PATH)


def kage_command() -> list[str]:
    """Return the command that runs this installation's `kage` from a unit or from another terminal.

    The result contains no symbolic link, because a link may later lead to another installation.
    """
    program = Path(sys.argv[0])
    if program.name == "kage" and program.is_file():
        return [str(program.resolve())]
    return list(KAGE_COMMAND)
