"""Tests that cluster fingerprints reveal two clusters with the same name on one arbiter, without false
alarms.
"""

import asyncio
from pathlib import Path

import pytest

from agent.arbiters.cluster_identity import (
    ClusterFingerprint,
    Fingerprints,
    decode_fingerprints,
    encode_fingerprints,
    find_name_collision,
)
from agent.arbiters.conditional import PROBE_DOCUMENT
from agent.arbiters.contract import ArbiterUnavailableError
from agent.comm.keys import KEY_BYTES, Keyring
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import Instant
from agent.core.text.phrases import Text
from agent.i18n import in_english
from agent.services.account import name_collision
from agent.services.account.name_collision import SETTLED_POLLS, NameCollisionDetector
from tests.arbiters.benches import Bench
from tests.arbiters.fake import ScriptedArbiter, ScriptedStore, StoreFault
from tests.support.in_process_agent import ME, PEER, read_config, write_config
from tests.support.messages import fields
from tests.support.services import make_context
from tests.support.waiting import until

FIRST_RELEASE_DOCUMENT = b'{"kagemusha": "written by kage check"}'
OLD_KEY, NEW_KEY, OTHER_CLUSTER_KEY = bytes([1] * KEY_BYTES), bytes([2] * KEY_BYTES), bytes([3] * KEY_BYTES)


class CollisionPoller:
    """One agent's name collision check, which polls the arbiter only when the test calls `poll`."""

    def __init__(self, home: Path, store: ScriptedStore, *keys: bytes, second: bool = False) -> None:
        home.mkdir(exist_ok=True)
        config = read_config(write_config(home))
        self._keyring, self._arbiter, self.notices = Keyring(keys), ScriptedArbiter(store), list[Notice]()
        context = make_context(PEER if second else ME, config, emit=self._emit)
        self._detector = NameCollisionDetector(
            context, self._arbiter, asyncio.Event(), lambda: self._keyring.ids
        )

    def _emit(self, kind: Kind, severity: Severity, text: Text) -> None:
        self.notices.append(notify(Instant(0), kind, severity, text).notice)

    def set_keys(self, *keys: bytes) -> None:
        self._keyring.replace_keys(Keyring(keys))

    async def poll(self) -> str:
        """Poll the arbiter once and return the warning that `kage status` would show, or an empty string."""
        await self._detector.poll(self._arbiter)
        return "".join(in_english(found.text) for found in self._detector._context.conditions.active())


@pytest.fixture
def store() -> ScriptedStore:
    return ScriptedStore()


def test_name_collision_raises_alarm_on_both_running_clusters(tmp_path: Path, store: ScriptedStore) -> None:
    store.documents[PROBE_DOCUMENT] = FIRST_RELEASE_DOCUMENT

    async def scene() -> None:
        ours, theirs = (
            CollisionPoller(tmp_path / "1", store, OLD_KEY),
            CollisionPoller(tmp_path / "2", store, OTHER_CLUSTER_KEY),
        )
        assert [await ours.poll() for _ in range(2)] == ["", ""]
        assert await theirs.poll() == ""  # The first cluster might no longer exist.
        for each in (ours, theirs, ours):
            await each.poll()
        for each in (ours, theirs):
            (alarm,) = each.notices
            assert in_english(alarm.phrase) == await each.poll()
            assert fields(alarm, "namesake-runs")["name"] == "inside"
            assert in_english(alarm.phrase).count("a (127.92.1.1), b (127.92.1.2)") == 2
        for _ in range(SETTLED_POLLS + 3):  # The other cluster has been renamed and stops writing.
            await ours.poll()
        assert await ours.poll() == ""
        assert [each.severity.value for each in ours.notices] == ["alarm", "info"]

    asyncio.run(scene())


def test_cluster_replacing_deleted_cluster_gets_no_warning(tmp_path: Path, store: ScriptedStore) -> None:
    async def scene() -> None:
        await CollisionPoller(tmp_path / "1", store, OTHER_CLUSTER_KEY).poll()
        nodes = [CollisionPoller(tmp_path / "2", store, OLD_KEY, second=second) for second in (False, True)]
        for _ in range(SETTLED_POLLS + 2):
            assert [await each.poll() for each in nodes] == ["", ""]
        marks = decode_fingerprints(store.documents[PROBE_DOCUMENT])
        assert marks.newest is not None
        assert marks == Fingerprints(newest=marks.newest)

    asyncio.run(scene())


def test_key_rotation_is_not_reported_as_name_collision(tmp_path: Path, store: ScriptedStore) -> None:
    async def scene() -> None:
        nodes = [CollisionPoller(tmp_path / "1", store, OLD_KEY, second=second) for second in (False, True)]
        for keys in ((OLD_KEY, NEW_KEY), (NEW_KEY, OLD_KEY), (NEW_KEY,)):
            for each in nodes:
                each.set_keys(*keys)
                assert [await one.poll() for one in nodes] == ["", ""]
        assert decode_fingerprints(store.documents[PROBE_DOCUMENT]).turns == 0

    asyncio.run(scene())


def test_collision_check_keeps_polling_after_arbiter_errors(
    tmp_path: Path, store: ScriptedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_collision, "INITIAL_DELAY_S", 0)
    monkeypatch.setattr(name_collision, "POLL_INTERVAL_S", 0.001)
    store.inject_fault("read", StoreFault.DENIED)
    store.inject_fault("read", StoreFault.THROTTLED)

    async def scene() -> None:
        context, warm = make_context(ME, read_config(write_config(tmp_path))), asyncio.Event()
        warm.set()
        only = NameCollisionDetector(context, ScriptedArbiter(store), warm, lambda: Keyring([OLD_KEY]).ids)
        looking = asyncio.create_task(only.run())
        await until(lambda: PROBE_DOCUMENT in store.documents)
        looking.cancel()

    asyncio.run(scene())
    assert store.calls[:3] == ["read"] * 3


def test_single_cluster_writes_its_fingerprint_only_once(tmp_path: Path, store: ScriptedStore) -> None:
    async def scene() -> None:
        one = CollisionPoller(tmp_path, store, OLD_KEY)
        for _ in range(SETTLED_POLLS + 3):
            await one.poll()
        assert store.calls.count("write") == 1
        store.inject_fault("read", StoreFault.THROTTLED)
        with pytest.raises(ArbiterUnavailableError):
            await one.poll()

    asyncio.run(scene())


def test_cloned_cluster_is_name_collision_but_replaced_node_is_not() -> None:
    ours = ClusterFingerprint(("aa",), {"a": ("10.0.1.1", "10.0.2.1"), "b": ("10.0.1.2",)})
    replaced = ClusterFingerprint(("aa",), {"a": ("10.0.1.9",), "b": ("10.0.1.2",)})
    copy = ClusterFingerprint(("aa",), {"a": ("10.9.1.1",), "b": ("10.9.1.2",)})
    assert find_name_collision("shop", ours, Fingerprints(newest=replaced)) is None
    found = find_name_collision("shop", ours, Fingerprints(newest=copy))
    assert found is not None
    assert not found.is_running
    assert "a (10.9.1.1), b (10.9.1.2)" in in_english(found.problem)


@pytest.mark.slow
def test_stored_fingerprints_survive_stale_write_and_validation(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        one = await bench.arbiter(0)
        _, version = await one.read_fingerprints()
        mine = Fingerprints(newest=ClusterFingerprint(("aa",), {"a": ("10.0.1.1",)}))
        await one.write_fingerprints(mine, version)
        await one.write_fingerprints(
            Fingerprints(), version
        )  # The version is stale, so this write has no effect.
        assert (await one.read_fingerprints())[0] == mine
        assert await one.validate() == []
        assert (await one.read_fingerprints())[0] == mine

    runner.run(scene())


@pytest.mark.parametrize("content", [b"", b"[]", b'{"newest": 1}', b"\xff", FIRST_RELEASE_DOCUMENT])
def test_unreadable_fingerprint_document_decodes_as_empty(content: bytes) -> None:
    assert decode_fingerprints(content) == Fingerprints()
    assert decode_fingerprints(encode_fingerprints(Fingerprints())) == Fingerprints()


PRODUCTION = ClusterFingerprint(("aa",), {"a": ("10.0.1.1",)}, "11111111")
STAGING = ClusterFingerprint(("bb",), {"a": ("10.0.1.1",)}, "22222222")
HELD = Fingerprints().after_poll(PRODUCTION, settled=False, claims=True)


def test_only_cluster_with_hierarchy_holds_the_name() -> None:
    assert Fingerprints().after_poll(STAGING, settled=True).current_holder is None
    assert HELD.after_poll(STAGING, settled=True).current_holder == PRODUCTION
    assert HELD.after_poll(STAGING, settled=False, claims=True).current_holder == PRODUCTION


def test_holder_survives_new_keys_and_hosts_and_a_node_with_wrong_id() -> None:
    restored = ClusterFingerprint(("cc",), {"c": ("10.0.9.9",)}, PRODUCTION.id)
    assert HELD.after_poll(restored, settled=False, claims=True).current_holder == restored
    mistaken = ClusterFingerprint(PRODUCTION.keys, PRODUCTION.nodes, STAGING.id)
    assert HELD.after_poll(mistaken, settled=True, claims=True).current_holder == PRODUCTION


def test_destruction_releases_only_the_destroyed_cluster_until_it_is_restored() -> None:
    assert HELD.after_poll(STAGING, settled=False).after_destruction(STAGING).current_holder == PRODUCTION
    released = HELD.after_destruction(PRODUCTION).after_poll(PRODUCTION, settled=True)
    assert released.current_holder is None
    assert find_name_collision("shop", STAGING, released) is None
    reused = released.after_poll(STAGING, settled=False, claims=True)
    assert (reused.current_holder, reused.destroyed_ids) == (STAGING, (PRODUCTION.id,))
    assert released.after_poll(PRODUCTION, settled=False, claims=True) == HELD
