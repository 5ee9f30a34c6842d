"""Tests which checks of the mounts of one filesystem write to it."""

import asyncio
from types import SimpleNamespace

import pytest

from recovery_kits.contract import Check
from recovery_kits.filesystem import shared_probe
from recovery_kits.filesystem.shared_probe import SharedProbe


@pytest.fixture
def host(monkeypatch):
    """Return a host on which the mount "disk" has the bind mounts "first" and "second"."""
    host = SimpleNamespace(now_s=0.0, broken=set())
    mounts = {name: SharedProbe() for name in ("disk", "first", "second", "elsewhere")}

    def check(*names):
        """Check the mounts after an interval, and return the results of those that have probed."""
        results = {}
        host.now_s += 10
        for name in names:

            async def probe(name=name):
                results[name] = name not in host.broken
                return Check.ok() if results[name] else Check.failed("broken")

            host.now_s += 0.01
            device = "8:16" if name == "elsewhere" else "8:0"
            result = asyncio.run(mounts[name].run(device, probe, may_skip=name != "disk"))
            assert (result == Check.ok()) == results.get(name, True)
        return results

    monkeypatch.setattr(shared_probe, "_latest", {})
    monkeypatch.setattr(shared_probe, "time", SimpleNamespace(monotonic=lambda: host.now_s))
    host.check = check
    assert len(check(*mounts)) == len(mounts)
    return host


def test_one_probe_serves_the_bind_mounts_of_its_filesystem(host):
    assert host.check("disk", "first", "second", "elsewhere") == {"disk": True, "elsewhere": True}


def test_failure_of_the_filesystem_makes_every_mount_probe(host):
    host.broken |= {"disk", "first", "second"}
    assert host.check("disk", "first", "second") == dict.fromkeys(host.broken, False)


def test_bind_mounts_alone_probe_in_every_interval(host):
    assert all(host.check("first", "second") for _ in range(20))
    assert [len(host.check("first")) for _ in range(4)][1:] == [1, 1, 1]


def test_fault_of_one_directory_is_found_within_a_minute_and_then_by_every_check(host):
    host.broken.add("first")
    assert [host.check("disk", "first").get("first") for _ in range(8)] == [None] * 5 + [False] * 3
