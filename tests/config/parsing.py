"""Helpers that parse a configuration and look up its resources."""

from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.core.model import Resource
from tests.config.fakes import GOOD, KITS, SOURCE

DB1, DB2 = NodeId("db-01"), NodeId("db-02")


def parsed(*changes: tuple[str, str], append: str = "") -> Config:
    """Parse good.toml after applying the `(old, new)` text replacements in `changes` and appending
    `append`.
    """
    text = GOOD
    for old, new in changes:
        assert old in text, old
        text = text.replace(old, new)
    return parse(text + append, SOURCE, KITS)


def resource(config: Config, tag: str) -> Resource:
    return next(
        item for hierarchy in config.cluster.hierarchies for item in hierarchy.resources if item.tag == tag
    )
