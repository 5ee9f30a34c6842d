"""Helpers that run one agent of a two-node cluster inside the test process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from agent.comm.keys import KEY_BYTES, Keyring
from agent.config.load import load
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId
from agent.daemon.agent import Agent
from agent.daemon.composition import build_backend, build_services
from agent.daemon.main import build_reloader
from agent.runtime.platform import REAL_PLATFORM, Platform
from agent.server.backend.backend import Backend
from agent.storage.notice_log import LoggedNotice
from recovery_kits.registry import kits
from tests.support import reset_guard
from tests.support.ports import free_port
from tests.support.waiting import until

ME, PEER = NodeId("a"), NodeId("b")
NAME = HierarchyId("app")
KEY = bytes(KEY_BYTES)
CONFIG = """
[cluster]
name = "inside"
key_file = "{home}/cluster.key"
quorum = "none"
heartbeat_interval = "50ms"
dead_after = "{dead_after}"
startup_grace = "{grace}"
port = {port}

[comm_path.lo1]
priority = 1
a = "127.92.1.1"
b = "127.92.1.2"

[comm_path.lo2]
priority = 2
a = "127.92.2.1"
b = "127.92.2.2"

[self_fence]
command = ["/bin/sh", "-c", "echo fenced >> {home}/fenced"]

[hierarchy.app]
nodes = ["a", "b"]

[hierarchy.app.resource.db]
kit = "generic"
id = "x"
restore = "/bin/true"
remove = "/bin/true"
quick_check = "/bin/true"
"""


def write_config(
    home: Path, *, grace: str = "0s", more: str = "", port: int | None = None, dead_after: str = "500ms"
) -> Path:
    """Write a cluster key and a two-node cluster.toml to `home`, and return the path of cluster.toml.

    `more` is appended to the file. If the test runs both agents and they must stay connected, `dead_after`
    has to exceed the longest pause of this process.
    """
    path, key = home / "cluster.toml", home / "cluster.key"
    if not key.exists():
        key.write_text(KEY.hex())
        key.chmod(0o400)
    settings = {"home": home, "grace": grace, "port": port or free_port(), "dead_after": dead_after}
    path.write_text(CONFIG.format(**settings) + more)
    return path


def read_config(path: Path) -> Config:
    return load(path, kits())


async def make_agent(
    home: Path, config: Config | None = None, node: NodeId = ME, platform: Platform = REAL_PLATFORM
) -> Agent:
    config = config or read_config(write_config(home))
    reset_guard.require_safe_settings(config.self_fence.command, config.watchdog)
    return await Agent.open(
        node,
        config,
        Keyring([KEY]),
        state_dir=home / "state",
        runtime_dir=home / "run",
        version="0.8.0",
        platform=platform,
    )


def make_backend(agent: Agent) -> Backend:
    """Return the agent's API backend, wired as in the daemon. No service runs."""
    return build_backend(agent, build_services(agent, build_reloader(agent)))


def notices_of_kind(agent: Agent, kind: str) -> list[LoggedNotice]:
    """Return the agent's logged notices of the given kind."""
    return [entry for entry in agent.notices.all() if entry.notice.kind.value == kind]


@asynccontextmanager
async def running(agent: Agent) -> AsyncIterator[None]:
    """Run the agent for the duration of the block, then stop it. A crash of the agent fails the test."""
    task = asyncio.create_task(agent.run(), name="agent under test")
    try:
        await until(lambda: agent.running.is_set() or task.done())
        yield
    finally:
        agent.stop()
        await task
    assert not agent.supervisor._failures, "a restartable task or an RPC handler failed"
