"""The conditions under which `kage demo FILE` refuses to start."""

import os
from pathlib import Path

from agent.config.model import Config
from agent.mock.demo.stand_ins import SCRIPT_KIT
from agent.mock.errors import MockError
from agent.system import paths
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.linux.script_checks import script_findings, write_access_findings

_PROGRAMS = ("bwrap", "nsenter", "setpriv", "setsid", "mount", "ip", "nft")


def require_no_cluster_node(config: Config) -> None:
    """Raise MockError if this host is, or may be, a node of a real cluster."""
    signs = {
        paths.KEY_FILE: "a cluster key",
        config.key_file: "a cluster key",
        Path(paths.SOCKET): "a running agent",
    }
    remedy = "run the demo on a workstation or in CI, where a mistake in a script cannot harm a real service"
    for path, sign in signs.items():
        try:
            path.lstat()
        except FileNotFoundError, NotADirectoryError:
            continue
        except PermissionError as error:
            raise MockError(f"this host may have {sign}: {path} cannot be examined", remedy) from error
        raise MockError(f"this host has {sign} ({path}), so it may be a node of a real cluster", remedy)


def require_scripts(config: Config) -> None:
    """Raise MockError if a script cannot run. Other users may have write access, as in a checkout."""
    setups = (setup for setup in config.resources.values() if setup.kit == SCRIPT_KIT)
    scripts = {path for setup in setups for values in setup.parameters.values() for path in values.scripts()}
    for script in sorted(scripts):
        tolerated = write_access_findings(script) if os.path.isfile(script) else []  # noqa: PTH113
        for finding in script_findings(script):
            if finding not in tolerated:
                raise MockError(finding.problem, finding.remedy)


def require_programs() -> None:
    """Raise MockError unless the programs that isolate the nodes and connect them are installed."""
    if missing := [program for program in _PROGRAMS if find_program(program) is None]:
        raise MockError(f"cannot isolate the nodes without {', '.join(missing)}", install_hint(*missing))
