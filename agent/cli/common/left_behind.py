"""Finds the data that release 0.8.0 will report as staying behind, for `kage upgrade --plan`."""

import asyncio
import os
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from agent.api.reports import StatusReport
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId
from agent.executor.factory import KitCreationError, KitFactory
from agent.readiness.comparison.scope import Scope
from agent.readiness.findings import HAZARD_SEARCH
from agent.readiness.hazards import find_hazards
from agent.readiness.left_behind.search import EXAMINED_KITS, DataSearch, Setup
from recovery_kits.contract import Finding


def describe_left_behind(config: Config, status: StatusReport) -> Iterator[Finding]:
    """Yield the hazards of the hierarchies that this node owns, and where to examine the others."""
    owners = {view.name: view.owner for view in status.hierarchies}
    for spec in config.cluster.hierarchies:
        if len(spec.nodes) < 2 or not any(resource.kit in EXAMINED_KITS for resource in spec.resources):
            continue
        owner = owners.get(spec.name)
        unexamined = f"data of {spec.name} that would stay behind in a move will be a problem"
        if owner != status.node or os.geteuid():
            remedy = f"to list it, run this command as root on {owner or 'the owner, once it is in service'}"
            yield Finding(unexamined, remedy, note=True)
            continue
        try:
            yield from _examine(config, NodeId(status.node), spec.name)
        except (KitCreationError, OSError) as error:
            yield Finding(unexamined, f"to list it, fix this error on {owner}: {error}", note=True)


def _examine(config: Config, node: NodeId, name: HierarchyId) -> list[Finding]:
    with (
        tempfile.TemporaryDirectory(prefix="kage-upgrade-") as directory,
        closing(KitFactory(node, config, Path(directory))) as factory,
    ):
        accepted = [*config.may_differ.get(name, ()), *config.unverified_paths.get(name, ())]
        setup = Setup(config.cluster, factory.build(config), accepted)
        return asyncio.run(_describe(DataSearch(node, factory.run, lambda _: setup), node, name))


async def _describe(search: DataSearch, node: NodeId, name: HierarchyId) -> list[Finding]:
    hazards = await find_hazards([search.find_local_storage, search.find_state], name, Scope())
    findings = [
        Finding(
            f"the data of {name} was not fully examined on {node}: {finding.problem}"
            if about == HAZARD_SEARCH
            else f"the standbys of {name} will be `not ready` (on {node}): {about}: {finding.problem}",
            finding.remedy,
            note=True,
        )
        for about, finding in hazards
    ]
    findings += [
        Finding(
            f"a standby of {name} will be `not ready` unless {tag} is the same storage there as on {node}",
            "if each node has a disk of its own, put it on a mirror or an EBS volume, or run "
            f"`kage ready {name} --accept {root}`",
            note=True,
        )
        for tag, root in (await search.list_unbrought_storage(name)).items()
    ]
    return findings
