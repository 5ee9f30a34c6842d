"""Two nodes in this process, each with a file of its own."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from agent.api.views.services import Services
from agent.core.context import NodeContext
from agent.core.enums import Phase
from agent.core.ids import NodeId
from agent.daemon import build_reloader, build_services
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.reload import Reloader
from agent.runtime.agent import Agent
from tests.support.inside import ME, NAME, PEER, make_agent, read_config, running, told, write_config
from tests.support.waiting import until

DEAD_AFTER = "10s"  # a busy machine may stop both for a while
WEB = """
[hierarchy.app.resource.web]
kit = "generic"
id = "y"
depends_on = ["db"]
restore = "/bin/true"
remove = "/bin/true"
"""


@dataclass
class Member:
    """One node of two in this process, with a file of its own."""

    agent: Agent
    reloader: Reloader
    applying: ConfigCoordinator
    file: Path
    services: Services

    @property
    def digest(self) -> str:
        return self.agent.config.digest

    @property
    def parts(self) -> NodeContext:
        return self.agent.node.parts


@pytest.fixture
def text(tmp_path: Path) -> str:
    """The configuration of both."""
    return write_config(tmp_path, dead_after=DEAD_AFTER).read_text()


def _made(home: Path, text: str) -> Path:
    """Its file, as an earlier life has left it."""
    home.mkdir(exist_ok=True)
    file = home / "cluster.toml"
    if not file.exists():
        file.write_text(text)
    return file


@asynccontextmanager
async def member(home: Path, node: NodeId, text: str) -> AsyncIterator[Member]:
    """It lives until the end of the block."""
    file = _made(home, text)
    agent = await make_agent(home, read_config(file), node)
    reloader = build_reloader(agent)
    services = build_services(agent, reloader)
    applying = services.applying
    async with running(agent):
        following = asyncio.create_task(applying.run())
        try:
            await until(lambda: applying.versions.newest)  # a change before that would be no version
            yield Member(agent, reloader, applying, file, services)
        finally:
            following.cancel()


@asynccontextmanager
async def both(home: Path, text: str) -> AsyncIterator[tuple[Member, Member]]:
    """Both, and they hear each other."""
    async with member(home / "a", ME, text) as a:
        await until(lambda: a.parts.machines[NAME].probed)  # else b, if its check ends first, becomes owner
        async with member(home / "b", PEER, text) as b:
            for one, other in ((a, PEER), (b, ME)):
                await until(lambda one=one, other=other: not one.agent.colleagues.why_silent(other))
            yield a, b


async def until_b_stands_by(a: Member) -> None:
    """Return once a runs the hierarchy, and b has told it that it knows that and could take over."""

    def stands_by() -> bool:
        said = a.parts.reported(PEER, NAME)
        return said is not None and (said.register.owner, said.phase, said.eligible) == (
            ME,
            Phase.STOPPED,
            True,
        )

    await until(lambda: told(a.agent, "in-service") and stands_by())
