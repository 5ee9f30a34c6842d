"""Builds the text of a small cluster.toml with two nodes."""

from pathlib import Path

SCRIPT = 'kit = "generic"\nid = "app"\nrestore = "/bin/true"\nremove = "/bin/true"\n'
ALONE = 'quorum = "none"'
KEY = Path("/etc/kagemusha/cluster.key")
ADDRESSES = ("10.0.3.4", "10.0.6.4")


def cluster_tables(
    *, name: str = "lab", key: Path = KEY, settings: str = ALONE, addresses: tuple[str, str] = ADDRESSES
) -> str:
    """Return the [cluster] table, which includes the lines of `settings`, and one comm path."""
    return f"""\
[cluster]
name = "{name}"
{settings}
key_file = "{key}"

[comm_path.eni-0]
priority = 1
db-01 = "{addresses[0]}"
db-02 = "{addresses[1]}"
"""


def cluster_toml(
    resource: str = SCRIPT, *, tag: str = "script", key: Path = KEY, settings: str = ALONE
) -> str:
    """Return a configuration with one hierarchy, `app`, and one resource. More tables can be appended."""
    return f"""\
{cluster_tables(key=key, settings=settings, addresses=("127.0.3.4", "127.0.6.4"))}
[hierarchy.app]
nodes = ["db-01", "db-02"]

[hierarchy.app.resource.{tag}]
{resource}"""
