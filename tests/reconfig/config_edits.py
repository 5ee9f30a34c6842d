"""Edits of the configuration file of a test agent."""

from pathlib import Path

WEB = """
[hierarchy.app.resource.web]
kit = "generic"
id = "y"
depends_on = ["db"]
restore = "/bin/true"
remove = "/bin/true"
"""


def rewrite(home: Path, *changes: tuple[str, str]) -> None:
    """Apply each (old, new) text replacement to the cluster.toml in `home`."""
    path = home / "cluster.toml"
    text = path.read_text()
    for old, new in changes:
        assert old in text, old
        text = text.replace(old, new)
    path.write_text(text)
