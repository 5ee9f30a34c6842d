"""Tests for mirror commands against a real agent with a fake mirror kit, through the API socket and the
CLI.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.reports.mirrors import MirrorReport
from agent.cli.main import main
from agent.daemon.agent import Agent
from agent.server.main import serve
from recovery_kits.contract import Check
from recovery_kits.generic import GenericKit
from tests.api.fake_agent import wait_until_listening
from tests.server.exposition import parse_exposition
from tests.support.in_process_agent import (
    PEER,
    make_agent,
    make_backend,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.in_process_pair import DEAD_AFTER
from tests.support.messages import english
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

LABELS = {"hierarchy": "app", "resource": "db"}


class FakeMirrorKit:
    """A fake mirror kit, which replaces the methods of `GenericKit` for the resource `db`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.up, self.in_sync, self.calls = False, {"a"}, list[tuple[str, dict[str, str]]]()
        self.job: dict[str, Any] | None = None
        self.changed = asyncio.Event()
        monkeypatch.setattr(GenericKit, "replicated", True)
        for method in ("restore", "remove", "quick_check", "attend", "details", "control"):
            monkeypatch.setattr(GenericKit, method, self._as_kit_method(method))

    def set_in_sync(self, *nodes: str) -> None:
        """Make the kit ask the voters to record exactly these nodes as in-sync replicas."""
        self.in_sync = set(nodes)
        self.changed.set()

    def _as_kit_method(self, method: str) -> Any:
        instead = getattr(self, f"_{method}")

        def run(kit: GenericKit, *given: Any) -> Any:  # A plain function binds to the kit instance.
            return instead(kit, *given)

        return run

    async def _restore(self, _kit: GenericKit) -> None:
        self.up = True

    async def _remove(self, _kit: GenericKit) -> None:
        self.up = False

    async def _quick_check(self, _kit: GenericKit) -> Check:
        return Check.ok() if self.up else Check.failed("it isn't assembled")

    async def _attend(self, kit: GenericKit) -> None:
        while True:
            self.changed.clear()
            await kit.tools.replicas.agree(self.in_sync)
            await self.changed.wait()

    def _details(self, kit: GenericKit) -> Mapping[str, Any]:
        if kit.tools.node == PEER:
            return {"role": "target", "disk": {"path": "/dev/vdb", "state": "ok"}}
        leg = {"node": "b", "state": "copying", "percent": 25.0, "bytes_left": 3072}
        return {"role": "source" if self.up else "target", "legs": [leg] if self.up else [], "job": self.job}

    async def _control(self, kit: GenericKit, verb: str, arguments: Mapping[str, str]) -> str:
        self.calls.append((verb, dict(arguments)))
        if verb == "create":
            self.job = {"verb": "create", "state": "running"}
            asyncio.get_running_loop().call_later(0.1, self.job.update, {"state": "done"})
        elif verb != "pause":
            raise kit.error(verb, "it can't do that")
        return f"{verb} has begun"


@contextlib.asynccontextmanager
async def serving(agent: Agent, socket_path: Path) -> AsyncIterator[None]:
    """Run the agent and serve its API for the duration of the block."""
    async with running(agent):
        task = asyncio.create_task(serve(make_backend(agent), socket_path))
        try:
            await wait_until_listening(socket_path)
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


class Kage:
    """A runner for CLI commands, which uses a worker thread so that the agent's event loop keeps running."""

    def __init__(self, socket_path: Path) -> None:
        self._socket = socket_path

    async def __call__(self, *argv: str) -> int:
        return await asyncio.to_thread(main, [*argv, "--socket", str(self._socket)])

    async def mirror(self) -> MirrorReport:
        """Fetch the report of the mirror `db` from the API."""
        return await asyncio.to_thread(AgentClient(self._socket).mirror, "db")


@on_loop
async def test_mirror_create_pause_and_force_work_against_real_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pretended, socket_path = FakeMirrorKit(monkeypatch), tmp_path / "agent.sock"
    agent, kage = await make_agent(tmp_path), Kage(socket_path)
    async with serving(agent, socket_path):
        born = await kage.mirror()
        assert born.remarks == [
            (
                "no replica is in sync yet, but the data on b cannot be checked: "
                "first start b. If the data that cannot be checked is lost, "
                "choose the node that gets the first replica: kage mirror create db NODE --lose-writes-of b"
            )
        ]
        assert born.nodes["b"].trouble == "b is unreachable: no heartbeat has been received from the node"
        assert born.nodes["a"].details is not None

        assert await kage("mirror", "create", "db", "a", "--mkfs", "xfs") == 1
        assert "the replica on b may be complete. Check that node first" in capsys.readouterr().err
        word = ("--lose-writes-of", "b")
        assert await kage("mirror", "create", "db", "a", "--mkfs", "xfs", *word) == 0
        assert pretended.calls == [("create", {"mkfs": "xfs", "lose_writes_of": "b"})]
        out = capsys.readouterr().out.splitlines()
        assert out[:2] == [
            "create has begun",
            "the replica on a is now authoritative; bringing app into service on a",
        ]
        assert out[2].startswith(f"app is {english('headline.in-service', node='a')} (took ")
        mirror = await kage.mirror()
        assert (mirror.owner, mirror.in_service, mirror.in_sync) == ("a", True, ["a"])
        assert await kage("mirror", "create", "db", "a", "--mkfs", "xfs", *word) == 0
        assert len(pretended.calls) == 1, "the repeated command creates nothing"
        assert await kage("mirror", "create", "db", "b") == 1
        assert "the replica on a is already in sync" in capsys.readouterr().err

        assert await kage("mirror", "status") == 0
        assert (
            "  b: 25 % copied, 3.0 KiB left; until the resync completes, only a has all the data\n"
            in capsys.readouterr().out
        )
        assert await kage("mirror", "pause", "db", "b") == 0
        assert await kage("mirror", "resume", "db", "b") == 1
        assert "kage: refused: it can't do that" in capsys.readouterr().err
        assert pretended.calls[1:] == [("pause", {"node": "b"}), ("resume", {"node": "b"})]

        pretended.set_in_sync("b")  # This simulates a failure of the local disk.
        await until(lambda: notices_of_kind(agent, "replicas-changed"))
        assert await kage("mirror", "force", "db", "a", "--lose-writes-of", "b") == 1
        assert "is in service on a. First run: kage stop app --hierarchy" in capsys.readouterr().err
        assert await kage("out-of-service", "app") == 0
        assert (await kage.mirror()).remarks[0].endswith("kage mirror force db a")
        pretended.set_in_sync("a")
        assert await kage("mirror", "force", "db", "a", "--lose-writes-of", "b") == 0
        assert "the data that exists only on b" in capsys.readouterr().out
        assert (await kage.mirror()).in_sync == ["a"]
        assert await kage("mirror", "force", "db", "a", "--lose-writes-of", "b") == 1


@on_loop
async def test_create_keeps_waiting_when_details_query_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeMirrorKit(monkeypatch)
    socket_path, asked = tmp_path / "agent.sock", list[MirrorReport]()
    agent, kage, mirror = await make_agent(tmp_path), Kage(socket_path), AgentClient.mirror

    def busy(client: AgentClient, tag: str) -> MirrorReport:
        asked.append(report := mirror(client, tag))
        nodes = dict(report.nodes)
        if len(asked) == 2:  # This is the first poll after the command.
            nodes["a"] = replace(nodes["a"], details=None, trouble="no response within 6 s")
        return replace(report, nodes=nodes)

    monkeypatch.setattr(AgentClient, "mirror", busy)
    async with serving(agent, socket_path):
        assert await kage("mirror", "create", "db", "a", "--lose-writes-of", "b") == 0
    jobs = [each.nodes["a"].details.job for each in asked if each.nodes["a"].details]
    assert "done" in [job.state for job in jobs if job]


@on_loop
async def test_peer_details_are_fetched_through_local_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeMirrorKit(monkeypatch)
    here, there = tmp_path / "a", tmp_path / "b"
    for home in (here, there):
        home.mkdir()
    config = read_config(write_config(here, dead_after=DEAD_AFTER))
    agent, kage = await make_agent(here, config), Kage(here / "agent.sock")
    peer = await make_agent(there, agent.config, PEER)
    async with serving(agent, here / "agent.sock"):
        async with running(peer):
            await until(lambda: notices_of_kind(agent, "peer-alive") and notices_of_kind(peer, "peer-alive"))
            on = (await kage.mirror()).nodes["b"]
            assert (on.standing, on.trouble) == ("alive", "")
            assert on.details is not None
            assert (on.details.role, on.details.disk.path) == ("target", "/dev/vdb")
        await until(lambda: notices_of_kind(agent, "peer-left"))
        mirror = await kage.mirror()
        assert (mirror.nodes["b"].details, mirror.nodes["b"].trouble) == (
            None,
            "b is unreachable: the node's agent was stopped",
        )
        assert mirror.nodes["a"].details is not None


@on_loop
async def test_metrics_of_real_agent_parse_and_include_mirror(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    FakeMirrorKit(monkeypatch)
    socket_path = tmp_path / "agent.sock"
    agent, kage = await make_agent(tmp_path), Kage(socket_path)
    async with serving(agent, socket_path):
        assert await kage("mirror", "create", "db", "a", "--lose-writes-of", "b") == 0
        capsys.readouterr()
        assert await kage("metrics") == 0
        families = parse_exposition(capsys.readouterr().out)
    assert families["kagemusha_hierarchy_in_service"].value(hierarchy="app") == 1
    assert families["kagemusha_mirror_in_sync"].value(**LABELS, node="a") == 1
    assert families["kagemusha_mirror_in_sync"].value(**LABELS, node="b") == 0
    assert families["kagemusha_mirror_leg_copied_ratio"].value(**LABELS, target="b") == 0.25
    assert families["kagemusha_peer_standing"].value(peer="b", standing="never-heard") == 1
    assert families["kagemusha_heartbeats_sent_total"].value() > 0
