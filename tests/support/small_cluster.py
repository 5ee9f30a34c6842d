"""A small cluster.toml: two nodes and one hierarchy, `app`, with one resource."""

from __future__ import annotations

from pathlib import Path

SCRIPT = 'kit = "generic"\nid = "app"\nrestore = "/bin/true"\nremove = "/bin/true"\n'
ALONE = 'quorum = "none"'
KEY = Path("/etc/kagemusha/cluster.key")


def cluster_toml(
    resource: str = SCRIPT, *, tag: str = "script", key: Path = KEY, settings: str = ALONE
) -> str:
    """Its text; `settings` are lines of [cluster], and other tables can be added below."""
    return f"""\
[cluster]
name = "lab"
{settings}
key_file = "{key}"

[comm_path.eni-0]
priority = 1
db-01 = "127.0.3.4"
db-02 = "127.0.6.4"

[hierarchy.app]
nodes = ["db-01", "db-02"]

[hierarchy.app.resource.{tag}]
{resource}"""
