"""Helpers that run both nodes of a cluster in the test process, each with its own configuration file."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from agent.core.context import NodeContext
from agent.core.enums import Phase
from agent.core.ids import NodeId
from agent.daemon.agent import Agent
from agent.daemon.composition import build_services
from agent.daemon.main import build_reloader
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.reload import Reloader
from agent.server.views.services import Services
from tests.support.in_process_agent import (
    ME,
    NAME,
    PEER,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.waiting import until

DEAD_AFTER = "10s"  # A busy host may pause both agents for several seconds.
WEB = """
[hierarchy.app.resource.web]
kit = "generic"
id = "y"
depends_on = ["db"]
restore = "/bin/true"
remove = "/bin/true"
"""


@dataclass
class InProcessNode:
    """An in-process agent with its configuration file, reloader and services."""

    agent: Agent
    reloader: Reloader
    coordinator: ConfigCoordinator
    file: Path
    services: Services

    @property
    def digest(self) -> str:
        return self.agent.config.digest

    @property
    def node_context(self) -> NodeContext:
        return self.agent.node.context


@pytest.fixture
def text(tmp_path: Path) -> str:
    """Return the configuration text that both nodes start with."""
    return write_config(tmp_path, dead_after=DEAD_AFTER).read_text()


def _ensure_config_file(home: Path, text: str) -> Path:
    """Return the path of the node's cluster.toml. Write `text` to it unless a previous run left a file."""
    home.mkdir(exist_ok=True)
    file = home / "cluster.toml"
    if not file.exists():
        file.write_text(text)
    return file


@asynccontextmanager
async def running_node(home: Path, node: NodeId, text: str) -> AsyncIterator[InProcessNode]:
    """Run one node's agent and configuration coordinator for the duration of the block."""
    file = _ensure_config_file(home, text)
    agent = await make_agent(home, read_config(file), node)
    reloader = build_reloader(agent)
    services = build_services(agent, reloader)
    applying = services.config_coordinator
    async with running(agent):
        following = asyncio.create_task(applying.run())
        try:
            # A change before the history is loaded would not be recorded as a version.
            await until(lambda: applying.versions.newest)
            yield InProcessNode(agent, reloader, applying, file, services)
        finally:
            following.cancel()


@asynccontextmanager
async def running_pair(home: Path, text: str) -> AsyncIterator[tuple[InProcessNode, InProcessNode]]:
    """Run both nodes for the duration of the block, which starts once they are connected."""
    async with running_node(home / "a", ME, text) as a:
        # Otherwise b becomes the owner if its initial check finishes first.
        await until(lambda: a.node_context.machines[NAME].probed)
        async with running_node(home / "b", PEER, text) as b:
            for one, other in ((a, PEER), (b, ME)):
                await until(lambda one=one, other=other: not one.agent.rpc.unavailable_reason(other))
            yield a, b


async def until_b_stands_by(a: InProcessNode) -> None:
    """Wait until the hierarchy is in service on a, and b has reported that it is an eligible standby."""

    def stands_by() -> bool:
        report = a.node_context.peer_report(PEER, NAME)
        return report is not None and (report.register.owner, report.phase, report.eligible) == (
            ME,
            Phase.STOPPED,
            True,
        )

    await until(lambda: notices_of_kind(a.agent, "in-service") and stands_by())
