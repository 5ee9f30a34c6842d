"""Plans the `link` resource with which a service fails over when its owner loses the clients' interface."""

import asyncio
from functools import partial
from pathlib import Path

from agent.config.load import parse
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from agent.doctor import client_interface
from agent.guided.steps import Step
from agent.protect.clients.address import add_resources, describe_unwatched_interface
from agent.protect.cluster import Cluster
from agent.terminal.sentences import Paragraph, Sentence
from recovery_kits.registry import kits

_COMMENT = "# Moves the service if its node loses this comm path, and no longer reaches these hosts either."


def plan_link(cluster: Cluster, name: str) -> tuple[list[Step], list[str]]:
    """Return the step that adds the resource to a hierarchy, or a note if that is impossible."""
    if not describe_unwatched_interface(cluster, name):
        return [], []
    config = parse(cluster.text, Path("the active configuration"), kits(), None)
    me = NodeId(cluster.me)
    if (path := client_interface.find_client_path(config, name, me)) is None:
        return [], []
    targets = asyncio.run(client_interface.find_targets(config, me, path))
    tag = client_interface.link_tag(name)
    if not targets or tag in cluster.tags():
        return [], [client_interface.describe_missing_link(name, path, targets)]
    table = f"\n{_COMMENT}\n{client_interface.render_table(name, path, targets)}"
    add = partial(add_resources, cluster, name, table, [tag])
    return [Step(Sentence(message("step-link")), add, detail=Paragraph(toml=table))], []
