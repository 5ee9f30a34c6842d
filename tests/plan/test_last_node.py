"""Tests of the predictions for an incident that removes the last running agent."""

import asyncio
import json

import pytest

from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate


@pytest.mark.slow
@pytest.mark.parametrize("event", ["node-lost", "leave"])
def test_only_the_unattended_hierarchy_survives_the_last_agent(event: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab", hierarchies={"app": "ab", "web": "ba"}))
        await cluster["b"].stop_agent()
        await asyncio.sleep(5)
        plan = json.loads((await cluster["a"].kage("plan", event, "a", "--json")).stdout)
        outcomes = {entry["hierarchy"]: (entry["before"], entry["after"]) for entry in plan["hierarchies"]}
        assert outcomes == {"app": ("a", None), "web": ("b", "b")}

    simulate(scenario)
