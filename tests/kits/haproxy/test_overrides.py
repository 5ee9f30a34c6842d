"""Tests of persisting a load balancer's runtime overrides."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from random import Random

import pytest

from agent.system.files.atomic_file import replace_file
from recovery_kits.haproxy.overrides import ENDED, MAX_TOMBSTONES, Override, OverrideStore


def test_concurrent_overrides_are_both_persisted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, both_write = tmp_path / "wishes.json", threading.Barrier(2)

    def write_together(path: Path, content: bytes) -> None:
        with suppress(threading.BrokenBarrierError):  # The barrier breaks if writes are serialized.
            both_write.wait(0.5)
        replace_file(path, content)

    monkeypatch.setattr("recovery_kits.haproxy.overrides.replace_file", write_together)
    wishes = OverrideStore(file, Override)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(wishes.store, ("shop", "images"), (Override(), Override())))
    assert set(wishes.active()) == set(OverrideStore(file, Override).active()) == {"shop", "images"}


def test_override_of_earlier_release_applies_locally_until_a_peer_ends_it(tmp_path: Path) -> None:
    file = tmp_path / "drains.json"
    file.write_text('{"shop": {"until": null}}')
    store = OverrideStore(file, Override)
    assert (set(store.active()), store.replicated()) == ({"shop"}, {})
    store.merge({"shop": Override(until=ENDED, version=1)})
    assert OverrideStore(file, Override).active() == {}


@pytest.mark.parametrize("seed", range(3))
def test_stores_converge_on_the_last_command(tmp_path: Path, seed: int) -> None:
    random, last = Random(seed), dict[str, Override]()
    stores = [OverrideStore(tmp_path / f"{node}.json", Override) for node in "abc"]
    for version in range(1, 20):
        name = random.choice("xyz")
        last[name] = Override(until=random.choice((None, ENDED, 1.0)), version=version)
        random.choice(stores).store(name, last[name])
        random.choice(stores).merge(random.choice(stores).replicated())
    for receiver, sender in permutations(stores, 2):
        receiver.merge(sender.replicated())
    assert [store.replicated() for store in stores] == [last] * 3


def test_oldest_tombstones_are_discarded(tmp_path: Path) -> None:
    store = OverrideStore(tmp_path / "drains.json", Override)
    ended = {str(number): Override(until=ENDED, version=number) for number in range(2, MAX_TOMBSTONES + 3)}
    store.merge({"active": Override(version=1), **ended})
    assert set(store.replicated()) == {"active", *ended} - {"2"}
