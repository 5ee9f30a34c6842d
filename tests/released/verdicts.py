"""Describes how the importable release reads configuration texts and command lines.

As a script, it reads a JSON list of those from stdin, and prints the list of the results.
"""

import io
import json
import sys
from contextlib import redirect_stderr
from functools import cache
from pathlib import Path

from agent.cli.parser import build_parser
from agent.config.errors import ConfigError
from agent.config.load import parse
from recovery_kits.registry import kits

_DESTINATIONS = {"for": "for_ms", "name": "hierarchy", "witness": "witnesses", "data": "rate"}
_build_parser = cache(build_parser)


def judge(case: str | list[str]) -> str | None:
    """Return the values of a configuration or of a command's last argument, or None if it is refused."""
    try:
        with redirect_stderr(io.StringIO()):
            return _read_configuration(case) if isinstance(case, str) else _read_command(case)
    except ConfigError, SystemExit:
        return None


def _read_configuration(text: str) -> str:
    config = parse(text, Path(), kits())
    windows = sorted(
        (item.tag, item.recovery_window_ms) for spec in config.cluster.hierarchies for item in spec.resources
    )
    servers = [setup.parameters["db-01"] for setup in config.resources.values() if setup.kit == "nfs"]
    return repr([windows, [(server.threads, server.each_export()) for server in servers]])


def _read_command(argv: list[str]) -> str:
    options = vars(_build_parser().parse_args(argv))
    name = argv[-2].removeprefix("--").replace("-", "_")
    return repr(options[_DESTINATIONS.get(name, name)])


if __name__ == "__main__":
    json.dump([judge(case) for case in json.load(sys.stdin)], sys.stdout)
