"""Tests of a mirror during a rolling upgrade, in which one node runs a release and the other the current
code.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from uuid import UUID

import pytest

from agent.process.runner import Runner
from recovery_kits.linux.processes import PYTHON_FLAGS
from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.convert import disk_writes
from recovery_kits.mirror.disk import inspect_disk
from recovery_kits.mirror.nbd.negotiation import negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.operator_settings import OperatorSettings, Settings
from recovery_kits.mirror.relay.launcher import RelayLauncher
from recovery_kits.mirror.replication.unsent import UnsentWrites
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.leg_server import DiskServer
from recovery_kits.mirror.server.processes import LISTENER
from tests.kits.mirror.converted_images import converted_image, filesystem_image
from tests.kits.mirror.legs import ARRAY
from tests.kits.mirror.nbd_servers import IMAGE_BYTES, NbdSandbox
from tests.kits.mirror.relay.helpers import NODE_CREDENTIALS, open_via_relay
from tests.kits.mirror.server.helpers import client, known_processes, wait_for_processes
from tests.released.checkout import RELEASED, ROOT, checkout, release_environment
from tests.support.capabilities import program, require

pytestmark = pytest.mark.slow

LEG = UUID("5f3d2c1b-0a09-4807-8605-040302010000")
released = pytest.mark.parametrize("commit", RELEASED)
NBDKIT_RELEASES = RELEASED[:2]  # The disk servers of 0.1.0 and 0.2.0 run nbdkit.
# The programs below use the names of 0.2.0. Every release resolves those in its imports, but not as keywords.
RENAMED_KEYWORDS = {"limit_s=": "timeout_s=", '"behind":': '"async_directory":'}
# The current counterpart of each name that the programs import when they run with the current code.
CURRENT_OBJECTS = {
    "Relays": RelayLauncher,
    "Runner": Runner,
    "credentials": credentials,
    "disk_writes": disk_writes,
    "inspect_disk": inspect_disk,
    "negotiate": negotiate,
}

SOURCE = """
import asyncio, sys
try:
    from recovery_kits.mirror.nbd.negotiation import negotiate
except ImportError:  # the first release
    from recovery_kits.mirror.negotiation import negotiate

async def main():
    async with await negotiate("127.0.0.1", int(sys.argv[1]), "dir1", limit_s=20) as leg:
        print(leg.size_bytes, leg.description, (await leg.read(512, 4)).hex())

asyncio.run(main())
"""

SOURCE_BY_TLS = """
import asyncio, sys
from pathlib import Path
from agent.runtime.process import Runner
from recovery_kits.mirror.certificates import credentials
try:
    from recovery_kits.mirror.relay.starting import Relays
except ImportError:  # the first release
    from recovery_kits.mirror.relays import Relays

async def main():
    folder = Path(sys.argv[2])
    shown = credentials([bytes(range(32))])
    relays = Relays(folder, Runner(folder / "output"), lambda: shown, (1 << 20, 5_000))
    where = ("127.0.0.1", int(sys.argv[1]), "dir1")
    async with await relays.open(*where, limit_s=20, user_timeout_ms=5_000) as leg:
        print(leg.size_bytes, leg.description, (await leg.read(512, 4)).hex())

asyncio.run(main())
"""

TARGET = """
import asyncio, json, sys
from pathlib import Path
try:
    from recovery_kits.mirror.server.leg_server import Export, Server
    from recovery_kits.mirror.server.processes import serving
except ImportError:  # the first release
    from recovery_kits.mirror.server import Export, Server, serving

async def main():
    server = Server(Export(**json.loads(sys.argv[2])), Path(sys.argv[1]), None)
    found = await serving(Path(sys.argv[1]) / "dir1")
    print(sum(each.directory is not None for each in found))
    await server.stop()

asyncio.run(main())
"""

WRITER = """
import asyncio, socket, struct, sys, time
from pathlib import Path
from agent.runtime.process import Runner
from recovery_kits.mirror.certificates import credentials
try:
    from recovery_kits.mirror.relay.starting import Relays
except ImportError:  # the first release
    from recovery_kits.mirror.relays import Relays

folder, is_async = Path(sys.argv[2]), sys.argv[3] == "async"
relays = Relays(folder, Runner(folder / "output"), lambda: credentials([bytes(range(32))]), (1 << 20, 5_000))
behind = {"behind": folder} if is_async else {}
opening = relays.open("127.0.0.1", int(sys.argv[1]), "dir1", limit_s=20, user_timeout_ms=5_000, **behind)
with asyncio.run(opening).detach(user_timeout_ms=5_000) as kernel:
    for value in range(1, 21):  # sixteen concurrent writes, then a flush
        for requests in ([(1, block * 4096, bytes([value]) * 4096) for block in range(16)], [(3, 0, b"")]):
            for command, offset, data in requests:
                header = struct.pack(">IHHQQI", 0x25609513, 0, command, offset, offset, len(data))
                kernel.sendall(header + data)
            for _ in requests:
                assert kernel.recv(16, socket.MSG_WAITALL)[4:8] == bytes(4)
report = folder / "report"
while is_async and not (report.exists() and '"drained": true' in report.read_text()):
    time.sleep(0.05)
"""

KEEPER = """
import asyncio, sys
from pathlib import Path
from uuid import UUID
from recovery_kits.mirror.owed import Owed
from recovery_kits.mirror.wishes import Memory

async def main():
    notes = Path(sys.argv[1])
    wishes, owed = Memory(notes / "dir1.json"), Owed(notes / "dir1.owed.json", notes / "run", print)
    await wishes.load(print)
    await owed.load(UUID(sys.argv[2]))
    print(wishes.now.paused, wishes.now.resync_limit, owed.undrained, "db-02" in owed, "db-03" in owed)
    await wishes.pause("db-03", paused=True)
    await owed.everything("db-03")

asyncio.run(main())
"""


# The program inspects a converted disk, and then calls a function of `disk_writes` on it.
CONVERTED_DISK = """
import asyncio, os, sys, uuid
from recovery_kits.mirror.convert import disk_writes
from recovery_kits.mirror.disk import inspect_disk

async def read(offset, length):
    with open(sys.argv[1], "rb") as disk:
        return os.pread(disk.fileno(), length, offset)

os.O_DIRECT = 0
found = asyncio.run(inspect_disk(sys.argv[1], uuid.UUID(sys.argv[2]), read, None))
getattr(disk_writes, sys.argv[3])(sys.argv[1], found.layout)
print(found.is_converted)
"""


def import_current(statement: re.Match[str]) -> str:
    """Return an import of the current object under the name that `statement` imports."""
    name = statement["name"]
    target = CURRENT_OBJECTS[name]
    if isinstance(target, ModuleType):
        return f"import {target.__name__} as {name}"
    return f"from {target.__module__} import {target.__name__} as {name}"


def run(program: str, *arguments: str, commit: str | None) -> str:
    """Run `program` with the code of the release `commit`, or the current code if None. Return its stdout."""
    if commit not in RELEASED[:2]:
        for former, current in RENAMED_KEYWORDS.items():
            program = program.replace(former, current)
    if commit is None:
        program = re.sub(r"from (agent|recovery_kits)\S* import (?P<name>\w+)", import_current, program)
    where = {"PYTHONPATH": str(ROOT)} if commit is None else release_environment(commit)
    argv = [sys.executable, "-P", "-c", program, *arguments]
    done = subprocess.run(
        argv, env=os.environ | where, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stderr == ""
    return done.stdout


@pytest.fixture
def place(tmp_path: Path) -> Iterator[NbdSandbox]:
    """Yield the disk image and runtime directory from which a mirror leg is served."""
    place = NbdSandbox(tmp_path, Runner(tmp_path / "output"))
    yield place
    asyncio.run(place.stop_servers())


def listener_of(commit: str) -> Path:
    if commit in NBDKIT_RELEASES:
        require(program("nbdkit"))
    (listener,) = (checkout(commit) / "recovery_kits" / "mirror").rglob(LISTENER.name)
    return listener


async def wait_until_replaceable(server: DiskServer) -> None:
    """Wait, because a connection process of another test counts as a client while it exits."""
    async with asyncio.timeout(20):
        while await server.is_running():
            pass


def serve(place: NbdSandbox, leg: Export, commit: str | None) -> DiskServer:
    """Start the disk server of the release `commit` (None: the current code). Return a current handle to
    it.
    """
    listener = LISTENER if commit is None else listener_of(commit)
    server = place.server(leg, NODE_CREDENTIALS if leg.tls or leg.note else None)
    asyncio.run(server.update_credentials())
    argv = (sys.executable, *PYTHON_FLAGS, str(listener), str(place.runtime / leg.name), leg.to_json())
    subprocess.run(argv, check=True, timeout=60)
    return server


@released
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_source_opens_leg_of_other_version_in_both_directions(
    commit: str, mode: str, place: NbdSandbox
) -> None:
    for server, source in ((commit, None), (None, commit)):
        leg = place.export(mode=mode)
        serving = serve(place, leg, server)
        assert run(SOURCE, str(leg.port), commit=source) == f"{IMAGE_BYTES} {mode}  00000001\n"
        asyncio.run(serving.stop())


@released
def test_released_source_opens_current_target_with_default_settings(commit: str, place: NbdSandbox) -> None:
    leg = replace(place.export(), note=str(place.image.with_name("dir1.tls")))
    serve(place, leg, None)
    assert run(SOURCE, str(leg.port), commit=commit) == f"{IMAGE_BYTES} sync  00000001\n"


@released
def test_tls_works_between_versions_in_both_directions(commit: str, place: NbdSandbox) -> None:
    for server, source in ((commit, None), (None, commit)):
        leg = place.export(tls=True)
        serving = serve(place, leg, server)
        said = run(SOURCE_BY_TLS, str(leg.port), str(place.runtime), commit=source)
        assert said == f"{IMAGE_BYTES} sync  00000001\n"
        asyncio.run(serving.stop())


@released
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("released_end", ["source", "target"])
def test_writes_replicate_between_a_released_node_and_a_current_one(
    commit: str, mode: str, released_end: str, place: NbdSandbox
) -> None:
    leg = place.export(tls=True, mode=mode)
    serve(place, leg, commit if released_end == "target" else None)
    run(WRITER, str(leg.port), str(place.runtime), mode, commit=commit if released_end == "source" else None)
    assert place.image.read_bytes()[: 16 * 4_096] == bytes([20]) * 16 * 4_096


@pytest.mark.parametrize("commit", NBDKIT_RELEASES)
def test_idle_released_server_is_replaced_after_an_upgrade_in_place(
    commit: str, place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A package upgrade keeps the path of the listener's program, so the path does not identify the
    release.
    """
    leg = place.export()
    server = serve(place, leg, commit)
    (old,) = asyncio.run(wait_for_processes(place, leg))
    with monkeypatch.context() as patch:
        patch.setattr("recovery_kits.mirror.server.processes.LISTENER", listener_of(commit))
        asyncio.run(wait_until_replaceable(server))
    asyncio.run(server.stop())
    asyncio.run(server.start())
    (new,) = asyncio.run(wait_for_processes(place, leg))
    assert new.pid != old.pid
    assert new.is_current


@released
def test_released_server_is_not_replaced_while_client_is_connected(commit: str, place: NbdSandbox) -> None:
    leg = place.export(tls=True)
    serving = serve(place, leg, commit)

    async def scenario() -> None:
        async with await open_via_relay(place, leg, NODE_CREDENTIALS):
            assert await serving.is_running()
        await wait_for_processes(place, leg)
        await wait_until_replaceable(serving)

    asyncio.run(scenario())


@released
def test_released_server_is_replaced_when_peer_is_removed(commit: str, place: NbdSandbox) -> None:
    leg = place.export(peers=("127.0.0.1", "127.0.0.3"))
    serve(place, leg, commit)

    async def scenario() -> None:
        async with await client(leg):
            await place.server(replace(leg, peers=("127.0.0.1",))).start()
            with pytest.raises(NbdError):
                await client(leg, "127.0.0.3")

    asyncio.run(scenario())


@released
def test_release_finds_and_stops_all_processes_of_current_server(commit: str, place: NbdSandbox) -> None:
    leg = place.export()
    serve(place, leg, None)

    async def scenario() -> None:
        async with await client(leg):
            assert run(TARGET, str(place.runtime), leg.to_json(), commit=commit) == "2\n"
            assert await known_processes(place, leg) == []

    asyncio.run(scenario())
    assert list(place.runtime.iterdir()) == []


@pytest.mark.parametrize("commit", RELEASED[:1])  # KEEPER uses the first release's module paths
def test_first_release_reads_and_updates_current_mirror_state(commit: str, tmp_path: Path) -> None:
    """After a downgrade, paused replicas stay paused and replicas that may lack writes stay stale."""

    async def write() -> None:
        wishes, owed = notes()
        await wishes.pause("db-02", paused=True)
        await wishes.limit(50_000_000)
        await owed.load(LEG)
        await owed.require_full_resync("db-02")

    async def read() -> tuple[Settings, bool, bool]:
        wishes, owed = notes()
        await wishes.load(said.append)
        await owed.load(LEG)
        return wishes.current, "db-02" in owed, "db-03" in owed

    def notes() -> tuple[OperatorSettings, UnsentWrites]:
        return OperatorSettings(tmp_path / "dir1.json"), UnsentWrites(
            tmp_path / "dir1.owed.json", tmp_path / "run", said.append
        )

    said = list[str]()
    asyncio.run(write())
    assert run(KEEPER, str(tmp_path), str(LEG), commit=commit) == f"('db-02',) 50000000 {LEG} True False\n"
    assert asyncio.run(read()) == (Settings(("db-02", "db-03"), 50_000_000), True, True)
    assert said == []


@pytest.mark.parametrize("commit", RELEASED[2:])
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_converted_disk_survives_upgrade_downgrade_and_reversal(
    commit: str, kind: str, tmp_path: Path
) -> None:
    require(program("blkid"))
    disk = tmp_path / "disk"
    disk.write_bytes(converted_image(kind))
    for version in (None, commit, None):
        assert run(CONVERTED_DISK, str(disk), str(ARRAY), "write_guard", commit=version) == "True\n"
    assert b'TYPE="linux_raid_member"' in subprocess.check_output(["blkid", "-p", disk], timeout=60)
    assert run(CONVERTED_DISK, str(disk), str(ARRAY), "revert", commit=commit) == "True\n"
    assert disk.read_bytes().startswith(filesystem_image(kind))
