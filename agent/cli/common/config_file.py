"""Reading the configuration file for a command: what is in force already is judged as the agent judges it."""

from __future__ import annotations

import os
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.config.errors import ConfigError
from agent.config.load import load, parse, read_text
from agent.config.model import Config
from recovery_kits.registry import kits

ASK_S = 2.0


def unread(source: Path, otherwise: str) -> str:
    """What helps where a file can't be used: `otherwise` names another one."""
    try:
        os.close(os.open(source, os.O_RDONLY | os.O_NONBLOCK))
    except PermissionError:
        return "use sudo"
    except OSError:
        return otherwise
    return f"kage check {source}"


def load_file(path: Path, socket: Path) -> Config:
    """As `agent.config.load`; raises ConfigError.

    What is refused in a new file only is a note where the agent at `socket` runs with this very file.
    """
    try:
        return load(path, kits())
    except ConfigError:
        text = read_text(path)
        try:
            in_force = AgentClient(socket, ASK_S).config().text
        except ApiError:
            in_force = None
        if text != in_force:
            raise
        return parse(text, path, kits(), None)
