"""Notification destinations for the tests."""

from __future__ import annotations

from pathlib import Path

SCRIPT = """
[notify.{name}]
kind = "script"
severity = "info"
command = ["{home}/{name}"]
limit = "{limit}"
"""
HOOK = """
[notify.{name}]
kind = "webhook"
url = "http://127.0.0.1:{port}/"
limit = "{limit}"
"""


def script(home: Path, name: str, text: str = "", *, limit: str = "10s") -> str:
    """The table of a script that appends what it is given to NAME.got, or does something else."""
    path = home / name
    path.write_text(f"#!/bin/sh\n{text or f'cat >> {home}/{name}.got'}\n")
    path.chmod(0o755)
    return SCRIPT.format(name=name, home=home, limit=limit)
