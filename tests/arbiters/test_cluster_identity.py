"""Tests that cluster fingerprints reveal two clusters with the same name on one arbiter, without false
alarms.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.arbiters.cluster_identity import ClusterMark, Marks, decode_marks, encode_marks, namesake
from agent.arbiters.conditional import PROBE
from agent.arbiters.contract import ArbiterUnanswered
from agent.comm.keys import KEY_BYTES, Keyring
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import Instant
from agent.core.phrases import Words
from agent.i18n import in_english
from agent.services import name_collision
from agent.services.name_collision import SETTLED, OnlyCluster
from tests.arbiters.benches import Bench
from tests.arbiters.fake import ScriptedArbiter, ScriptedStore, Trouble
from tests.support.inside import ME, PEER, read_config, write_config
from tests.support.messages import fields
from tests.support.services import make_context
from tests.support.waiting import until

BY_FIRST_RELEASE = b'{"kagemusha": "written by kage check"}'
OLD, NEW, OTHERS = bytes([1] * KEY_BYTES), bytes([2] * KEY_BYTES), bytes([3] * KEY_BYTES)


class Looker:
    """One agent's name collision check, which polls the arbiter only when the test calls `poll`."""

    def __init__(self, home: Path, store: ScriptedStore, *keys: bytes, second: bool = False) -> None:
        home.mkdir(exist_ok=True)
        config = read_config(write_config(home))
        self._keyring, self._arbiter, self.notices = Keyring(keys), ScriptedArbiter(store), list[Notice]()
        context = make_context(PEER if second else ME, config, emit=self._emit)
        self._one = OnlyCluster(context, self._arbiter, asyncio.Event(), lambda: self._keyring.ids)

    def _emit(self, kind: Kind, severity: Severity, says: Words) -> None:
        self.notices.append(notify(Instant(0), kind, severity, says).notice)

    def hold(self, *keys: bytes) -> None:
        self._keyring.become(Keyring(keys))

    async def look(self) -> str:
        """Poll the arbiter once and return the warning that `kage status` would show, or an empty string."""
        await self._one.look(self._arbiter)
        return in_english(self._one.namesake.warning) if self._one.namesake else ""


@pytest.fixture
def store() -> ScriptedStore:
    return ScriptedStore()


def test_name_collision_raises_alarm_on_both_running_clusters(tmp_path: Path, store: ScriptedStore) -> None:
    store.documents[PROBE] = BY_FIRST_RELEASE

    async def scene() -> None:
        ours, theirs = Looker(tmp_path / "1", store, OLD), Looker(tmp_path / "2", store, OTHERS)
        assert [await ours.look() for _ in range(2)] == ["", ""]
        assert await theirs.look() == ""  # The first cluster might no longer exist.
        for each in (ours, theirs, ours):
            await each.look()
        for each in (ours, theirs):
            (alarm,) = each.notices
            assert in_english(alarm.phrase) == await each.look()
            assert fields(alarm, "namesake-runs")["name"] == "inside"
            assert in_english(alarm.phrase).count("a (127.92.1.1), b (127.92.1.2)") == 2
        for _ in range(SETTLED + 3):  # The other cluster has been renamed and stops writing.
            await ours.look()
        assert await ours.look() == ""
        assert [each.severity.value for each in ours.notices] == ["alarm", "info"]

    asyncio.run(scene())


def test_cluster_replacing_deleted_cluster_gets_no_warning(tmp_path: Path, store: ScriptedStore) -> None:
    async def scene() -> None:
        await Looker(tmp_path / "1", store, OTHERS).look()
        nodes = [Looker(tmp_path / "2", store, OLD, second=second) for second in (False, True)]
        for _ in range(SETTLED + 2):
            assert [await each.look() for each in nodes] == ["", ""]
        marks = decode_marks(store.documents[PROBE])
        assert marks.newest is not None
        assert marks == Marks(newest=marks.newest)

    asyncio.run(scene())


def test_key_rotation_is_not_reported_as_name_collision(tmp_path: Path, store: ScriptedStore) -> None:
    async def scene() -> None:
        nodes = [Looker(tmp_path / "1", store, OLD, second=second) for second in (False, True)]
        for keys in ((OLD, NEW), (NEW, OLD), (NEW,)):
            for each in nodes:
                each.hold(*keys)
                assert [await one.look() for one in nodes] == ["", ""]
        assert decode_marks(store.documents[PROBE]).turns == 0

    asyncio.run(scene())


def test_collision_check_keeps_polling_after_arbiter_errors(
    tmp_path: Path, store: ScriptedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_collision, "FIRST_S", 0)
    monkeypatch.setattr(name_collision, "EVERY_S", 0.001)
    store.trouble("read", Trouble.DENIED)
    store.trouble("read", Trouble.THROTTLED)

    async def scene() -> None:
        context, warm = make_context(ME, read_config(write_config(tmp_path))), asyncio.Event()
        warm.set()
        only = OnlyCluster(context, ScriptedArbiter(store), warm, lambda: Keyring([OLD]).ids)
        looking = asyncio.create_task(only.run())
        await until(lambda: PROBE in store.documents)
        looking.cancel()

    asyncio.run(scene())
    assert store.calls[:3] == ["read"] * 3


def test_single_cluster_writes_its_fingerprint_only_once(tmp_path: Path, store: ScriptedStore) -> None:
    async def scene() -> None:
        one = Looker(tmp_path, store, OLD)
        for _ in range(SETTLED + 3):
            await one.look()
        assert store.calls.count("write") == 1
        store.trouble("read", Trouble.THROTTLED)
        with pytest.raises(ArbiterUnanswered):
            await one.look()

    asyncio.run(scene())


def test_cloned_cluster_is_name_collision_but_replaced_node_is_not() -> None:
    ours = ClusterMark(("aa",), {"a": ("10.0.1.1", "10.0.2.1"), "b": ("10.0.1.2",)})
    replaced = ClusterMark(("aa",), {"a": ("10.0.1.9",), "b": ("10.0.1.2",)})
    copy = ClusterMark(("aa",), {"a": ("10.9.1.1",), "b": ("10.9.1.2",)})
    assert namesake("shop", ours, Marks(newest=replaced)) is None
    found = namesake("shop", ours, Marks(newest=copy))
    assert found is not None
    assert not found.runs
    assert "a (10.9.1.1), b (10.9.1.2)" in in_english(found.problem)


def test_stored_fingerprints_survive_stale_write_and_validation(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        one = await bench.arbiter(0)
        _, version = await one.marks()
        mine = Marks(newest=ClusterMark(("aa",), {"a": ("10.0.1.1",)}))
        await one.leave(mine, version)
        await one.leave(Marks(), version)  # The version is stale, so this write has no effect.
        assert (await one.marks())[0] == mine
        assert await one.validate() == []
        assert (await one.marks())[0] == mine

    runner.run(scene())


@pytest.mark.parametrize("content", [b"", b"[]", b'{"newest": 1}', b"\xff", BY_FIRST_RELEASE])
def test_unreadable_fingerprint_document_decodes_as_empty(content: bytes) -> None:
    assert decode_marks(content) == Marks()
    assert decode_marks(encode_marks(Marks())) == Marks()
