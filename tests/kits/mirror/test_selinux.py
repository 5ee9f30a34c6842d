"""Tests of the label of NBD sockets and of the report of denials, with a fake of SELinux's interfaces."""

import asyncio
import errno
import socket
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from recovery_kits.contract import Tools
from recovery_kits.linux import kernel
from recovery_kits.mirror.nbd import selinux
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.replication import link as link_module
from recovery_kits.mirror.replication.denials import DENIAL_REASON, DenialLog
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.source import Source
from recovery_kits.testing import NoAws
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.controller_harness import SPEC, World
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.support.waiting import on_loop, until

LABEL = b"system_u:system_r:kernel_t:s0\0"
DENIED = "3,1,5,-;block nbd0: Send control failed (result -13)\n"


class FakeSocket(socket.socket):
    is_denied = is_trial = False

    def bind(self, address):
        self.is_trial = address == ""
        super().bind(address)

    def connect_ex(self, address):
        return errno.EACCES if self.is_denied else super().connect_ex(address)


class FakeSelinux:
    """The kernel's interfaces as ordinary files. It records which sockets get the label."""

    def __init__(self, monkeypatch, folder):
        self._labelled = []
        self.refuses_creation = False
        self.refuses_connection = False
        self.label, self.setting, self.log = folder / "kernel", folder / "sockcreate", folder / "kmsg"
        self.label.write_bytes(LABEL)
        self.log.write_text(DENIED)  # This denial precedes the agent's start.
        monkeypatch.setattr(selinux, "_KERNEL_LABEL", self.label)
        monkeypatch.setattr(selinux, "_NEW_SOCKET_LABEL", self.setting)
        monkeypatch.setattr(selinux, "socket", SimpleNamespace(**vars(socket) | {"socket": self._create}))
        monkeypatch.setattr(kernel, "_LOG", str(self.log))

    @property
    def labelled(self):
        """Return the family of each labelled socket, except those that have only tested the policy."""
        return [family for family, sock in self._labelled if not sock.is_trial]

    @property
    def is_set(self):
        return self.setting.is_file() and self.setting.read_bytes() == LABEL

    def append_log(self, text):
        with self.log.open("a") as log:
            log.write(text)

    def _create(self, family, kind):
        if self.is_set and self.refuses_creation:
            raise PermissionError(errno.EACCES, "Permission denied")
        sock = FakeSocket(family, kind)
        sock.is_denied = self.refuses_connection
        if self.is_set:
            self._labelled.append((family, sock))
        return sock


@pytest.fixture
def host(monkeypatch, tmp_path):
    return FakeSelinux(monkeypatch, tmp_path)


async def start_target(place, **relay_options):
    export = place.export()
    await place.server(export).start()
    spec = replace(SPEC, tag=export.name, port=export.port, own_addresses=(), peers={"db-02": ("127.0.0.1",)})
    return Link(spec, "db-02", place.relays(**relay_options))


def test_label_applies_to_one_socket(host):
    selinux.create_socket(socket.AF_UNIX).close()
    assert host.labelled == [socket.AF_UNIX]
    assert not host.is_set


@pytest.mark.parametrize("refusal", ["setting", "creation"])
def test_refused_label_yields_an_ordinary_socket(host, refusal):
    if refusal == "setting":
        host.setting.mkdir()
    host.refuses_creation = True
    with selinux.create_socket(socket.AF_INET) as sock:
        assert sock.family == socket.AF_INET
    assert (host.labelled, host.is_set) == ([], False)


def test_listener_has_no_label_if_connections_to_it_would_be_denied(host):
    host.refuses_connection = True
    selinux.create_listener().close()
    assert host.labelled == []


@on_loop
async def test_nothing_is_set_or_read_without_selinux(host):
    host.label.unlink()
    selinux.create_socket(socket.AF_INET).close()
    selinux.create_listener().close()
    assert not host.setting.exists()  # Another security module would receive the write.
    with DenialLog.follow() as denials:
        host.append_log(DENIED)
        assert await denials.read_denied_devices() == set()


@pytest.mark.parametrize(("uses_relay", "family"), [(False, socket.AF_INET), (True, socket.AF_UNIX)])
@on_loop
async def test_only_the_socket_for_the_kernel_is_labelled(host, place, uses_relay, family):
    link = await start_target(place, requires_tls=lambda: uses_relay)
    assert await link.is_reachable(timeout_s=20)
    async with await link.open(timeout_s=20):
        assert host.labelled == [family]


@on_loop
async def test_denied_direct_connection_is_replaced_by_a_relay(host, place, monkeypatch):
    link = await start_target(place, requires_tls=lambda: False)
    direct = AsyncMock(side_effect=NbdError("db-02", "Permission denied", errno.EACCES))
    monkeypatch.setattr(link_module, "negotiate", direct)
    for _ in range(2):
        async with await link.open(timeout_s=20) as session:
            assert len(await session.read(0, 512)) == 512
    assert host.labelled == [socket.AF_UNIX] * 2
    assert direct.call_count == 1  # Each attempt would add a denial to the audit log.


@pytest.mark.parametrize(("has_selinux", "number"), [(False, errno.EACCES), (True, errno.ECONNREFUSED)])
@on_loop
async def test_other_connection_errors_start_no_relay(host, monkeypatch, has_selinux, number):
    if not has_selinux:
        host.label.unlink()
    monkeypatch.setattr(link_module, "negotiate", AsyncMock(side_effect=NbdError("db-02", "failed", number)))
    with pytest.raises(NbdError, match="failed"):
        await Link(SPEC, "db-02", SimpleNamespace(requires_tls=lambda: False)).open(timeout_s=1)


@on_loop
async def test_log_yields_each_new_denial_once(host):
    with DenialLog.follow() as denials:
        host.append_log(
            "3,2,6,-;block nbd1: Send data failed (result -13)\n"
            "3,3,7,-;block nbd12: Receive control failed (result -13)\n"
            "3,4,8,-;block nbd2: Send control failed (result -32)\n"
            "3,5,9,-;block nbd3: Send control failed (result -131)\n"
            "11,6,9,-;block nbd4: Send control failed (result -13)\n"  # A process has written this record.
        )
        assert await denials.read_denied_devices() == {1, 12}
        assert await denials.read_denied_devices() == set()


def test_log_is_read_past_overwritten_records(monkeypatch):
    results = iter((BrokenPipeError(), DENIED.encode(), BlockingIOError()))

    def read(*_):
        if isinstance(result := next(results), OSError):
            raise result
        return result

    monkeypatch.setattr(kernel, "os", SimpleNamespace(read=read))
    assert list(kernel.read_warnings(0)) == ["block nbd0: Send control failed (result -13)"]


@on_loop
async def test_source_attributes_denial_to_the_leg_whose_connection_died(host):
    log, events = [], asyncio.Queue()
    tools = Tools(tag="m", node="db-01", run=ScriptedRunner(), aws=NoAws(), log=log.append)
    spec = replace(SPEC, peers={"db-02": ("127.0.0.2",), "db-03": ("127.0.0.3",)})
    others = dict.fromkeys(
        ("settings", "replica", "read_local", "relays", "unsent", "leftover"), SimpleNamespace()
    )
    source = Source(
        spec, SimpleNamespace(state=AsyncMock(return_value=None)), tools, resync_limit=0, **others
    )
    source.controllers["db-02"].link.index, source.controllers["db-03"].link.index = 1, 0
    with DenialLog.follow() as denials:
        watching = asyncio.ensure_future(source._watch_dead_links(SimpleNamespace(next=events.get), denials))
        host.append_log(DENIED)
        events.put_nowait(0)
        await until(lambda: log)
        watching.cancel()
    assert log == [f"db-03: {DENIAL_REASON}"]


def test_dropped_leg_names_a_recent_denial(monkeypatch):
    world = World(monkeypatch)
    controller = world.controller
    for _ in range(2):
        controller.record_denial()
    assert world.log == [f"db-02: {DENIAL_REASON}"]
    assert (controller.details()["state"], controller.details()["why"]) == ("dropped", DENIAL_REASON)
    controller.last_error = "the reconnect step timed out"
    assert controller.details()["why"] == f"the reconnect step timed out; {DENIAL_REASON}"
    world.now += 600_000
    assert controller.details()["why"] == "the reconnect step timed out"


def test_working_leg_does_not_name_an_earlier_denial(monkeypatch):
    world = World(monkeypatch)
    world.controller.record_denial()
    world.controller.update(replace(RUNNING, members=(member("sdx"), member("nbd0", slot=1))))
    assert (world.controller.details()["state"], world.controller.details()["why"]) == ("in-sync", "")
