"""Tests of how the keys `waits_for` and `avoid` are loaded."""

from agent.core.ids import HierarchyId
from tests.config.parsing import parsed

WEB = """
[hierarchy.web]
nodes = ["db-01", "db-02"]
waits_for = ["{name}"]
avoid = ["{name}"]

[hierarchy.web.resource.web-server]
kit = "script"
restore = "/opt/web/restore"
remove = "/opt/web/remove"
"""


def test_relations_reach_core_and_order_of_all() -> None:
    name, web = parsed().cluster.hierarchies[0].name, HierarchyId("web")
    config = parsed(append=WEB.format(name=name))
    spec = config.cluster.hierarchy(web)
    assert spec.waits_for == spec.avoid == config.after[web] == (name,)
