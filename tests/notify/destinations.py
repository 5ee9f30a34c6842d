"""TOML templates for the notification destinations that the tests configure."""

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
    """Create a shell script and return the TOML table of a notification destination that runs it.

    The script runs `text`, or by default appends its standard input to the file NAME.got in `home`.
    """
    path = home / name
    path.write_text(f"#!/bin/sh\n{text or f'cat >> {home}/{name}.got'}\n")
    path.chmod(0o755)
    return SCRIPT.format(name=name, home=home, limit=limit)
