"""Tests for the target's disk server: adoption after an agent restart, access control, exclusivity and
stopping.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.leg_server import DiskServer
from recovery_kits.mirror.server.processes import kill
from tests.kits.mirror.nbd_servers import IMAGE_BYTES, NbdSandbox
from tests.kits.mirror.server.helpers import TIMEOUT_S, client, known_processes, wait_for_processes
from tests.support.capabilities import LOOP_DEVICES, needs
from tests.support.waiting import until

pytestmark = pytest.mark.slow

BIGGER_BYTES = 5 << 20


def test_server_serves_after_start_and_cleans_up_after_stop(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        server = place.server(leg)
        assert not await server.is_running()
        await server.start()
        assert await server.is_running()
        async with await client(leg) as session:
            listening, serves = await wait_for_processes(place, leg, children=1)
            assert _threads(serves.pid) == 1, (
                "a process with more threads is a zombie before they have exited"
            )
            assert os.getsid(listening.pid) == listening.pid != os.getsid(0)
            assert (place.runtime / "dir1").stat().st_mode & 0o777 == 0o700
            await server.stop()
            with pytest.raises(NbdError, match="closed the connection"):
                await session.read(0, 512)
        assert await known_processes(place, leg) == []
        assert list(place.runtime.iterdir()) == []
        assert not await server.is_running()
        with pytest.raises(NbdError, match="Connection refused"):
            await client(leg)
        await server.stop()

    asyncio.run(scenario())


def test_restarted_agent_adopts_server_without_disturbing_client(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        await place.server(leg).start()
        async with await client(leg) as session:
            before = await wait_for_processes(place, leg, children=1)
            again = place.server(leg)
            assert await again.is_running()
            await again.start()
            assert await wait_for_processes(place, leg, children=1) == before
            assert len(await session.read(0, 512)) == 512

    asyncio.run(scenario())


@pytest.mark.parametrize("other", ["device", "port"])
def test_changed_export_replaces_server(place: NbdSandbox, other: str) -> None:
    async def scenario() -> None:
        leg = place.export()
        changes: dict[str, Export] = {
            "device": replace(leg, device=str(bigger)),
            "port": place.export(),
        }
        await place.server(leg).start()
        (old,) = await wait_for_processes(place, leg)
        changed = place.server(changes[other])
        assert not await changed.is_running()
        await changed.start()
        (new,) = await wait_for_processes(place, leg)
        assert new.pid != old.pid
        async with await client(changes[other]) as session:
            assert session.size_bytes == (BIGGER_BYTES if other == "device" else IMAGE_BYTES)
        assert not await place.server(leg).is_running()

    bigger = place.image.with_name("bigger")
    bigger.write_bytes(bytes(BIGGER_BYTES))
    asyncio.run(scenario())


def test_client_receives_reason_when_disk_cannot_be_opened(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        await place.server(leg).start()
        place.image.unlink()
        with pytest.raises(NbdError, match=r"cannot open .*image: No such file or directory"):
            await client(leg)

    asyncio.run(scenario())


def test_servers_of_two_legs_are_independent(place: NbdSandbox) -> None:
    async def scenario() -> None:
        one, two = place.export("dir1"), place.export("dir2")
        first, second = place.server(one), place.server(two)
        await asyncio.gather(first.start(), second.start())
        await first.stop()
        assert not await first.is_running()
        assert await second.is_running()
        async with await client(two) as session:
            assert len(await session.read(0, 512)) == 512

    asyncio.run(scenario())


def test_unknown_address_is_rejected_without_disturbing_client(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export(peers=("127.0.0.5",))
        await place.server(leg).start()
        async with await client(leg, "127.0.0.5") as session:
            with pytest.raises(NbdError, match=r"closed the connection|reset"):
                await client(leg, "127.0.0.1")
            assert len(await session.read(0, 512)) == 512

    asyncio.run(scenario())


def test_new_client_kills_previous_connection_process(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg, other = place.export(), place.export("dir2")
        for each in (leg, other):
            await place.server(each).start()
        async with await client(leg) as first, await client(other) as bystander:
            assert len(await first.read(0, 512)) == 512
            listening, old = await wait_for_processes(place, leg, children=1)
            os.kill(old.pid, signal.SIGSTOP)  # The stopped process cannot even read its socket.
            async with await client(leg) as second:
                assert len(await second.read(0, 512)) == 512
                assert not _is_alive(old.pid)
                assert _is_alive(listening.pid)
            with pytest.raises(NbdError):
                await first.read(0, 512)
            assert len(await bystander.read(0, 512)) == 512

    asyncio.run(scenario())


def test_client_can_reconnect_after_connection_process_is_killed(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        server = place.server(leg)
        await server.start()
        async with await client(leg) as session:
            _, child = await wait_for_processes(place, leg, children=1)
            os.kill(child.pid, signal.SIGKILL)
            with pytest.raises(NbdError, match=r"closed the connection|reset"):
                await session.read(0, 512)
        assert await server.is_running()
        async with await client(leg) as session:
            assert len(await session.read(0, 512)) == 512

    asyncio.run(scenario())


@pytest.mark.parametrize("then", ["start", "stop"])
def test_start_and_stop_kill_orphaned_connection_process(place: NbdSandbox, then: str) -> None:
    async def scenario() -> None:
        leg = place.export()
        server = place.server(leg)
        await server.start()
        async with await client(leg):
            listening, child = await wait_for_processes(place, leg, children=1)
            os.kill(child.pid, signal.SIGSTOP)  # The stopped process cannot exit by itself.
            os.kill(listening.pid, signal.SIGKILL)
            await until(lambda: not _is_alive(listening.pid))
            assert not await server.is_running()
            await (server.start() if then == "start" else server.stop())
            assert not _is_alive(child.pid)
            assert await server.is_running() == (then == "start")

    asyncio.run(scenario())


@contextmanager
def bystander(*argv: str) -> Iterator[int]:
    """Run an unrelated process that has `argv` on its command line, and yield its pid."""
    command = (sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()", *argv)
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process.pid
        process.kill()


def test_process_with_similar_arguments_is_not_mistaken_for_server(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        server = place.server(leg)
        await server.start()
        (old,) = await wait_for_processes(place, leg)
        with bystander("-s", "-P", str(place.runtime / "dir1/pid"), leg.to_json()) as pid:
            os.kill(old.pid, signal.SIGKILL)
            await until(lambda: not _is_alive(old.pid))
            assert not await server.is_running()
            await kill([replace(old, pid=pid)], timeout_s=TIMEOUT_S)  # Simulate reuse of the server's pid.
            await server.stop()
            assert _is_alive(pid)

    asyncio.run(scenario())


@needs(LOOP_DEVICES)
def test_server_claims_block_device_exclusively(place: NbdSandbox) -> None:
    """mount, mdadm and mkfs open a device with O_EXCL, as `claimed` does."""

    @contextmanager
    def claimed() -> Iterator[None]:
        claim = os.open(loop, os.O_RDONLY | os.O_EXCL)
        try:
            yield
        finally:
            os.close(claim)

    async def scenario() -> None:
        server = place.server(place.export(device=Path(loop)))
        with claimed(), pytest.raises(NbdError, match=f"^dir1: {loop}: Device or resource busy"):
            await server.start()
        await server.start()
        with pytest.raises(OSError, match="Device or resource busy"), claimed():
            pass
        await server.stop()
        with claimed():
            pass

    argv = ("losetup", "--find", "--show", str(place.image))
    loop = subprocess.run(argv, check=True, capture_output=True, text=True, timeout=TIMEOUT_S).stdout.strip()
    try:
        asyncio.run(scenario())
    finally:
        subprocess.run(("losetup", "--detach", loop), check=True, timeout=TIMEOUT_S)


def test_start_reports_port_in_use_and_unassigned_address(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        await place.server(leg).start()
        with pytest.raises(NbdError, match=rf"^dir2: 127\.0\.0\.1 port {leg.port}: Address already in use"):
            await place.server(place.export("dir2", port=leg.port)).start()
        missing = replace(place.export("dir3"), listen=("192.0.2.1",))
        with pytest.raises(NbdError, match=r"^dir3: 192\.0\.2\.1 port \d+: Cannot assign requested address"):
            await place.server(missing).start()

    asyncio.run(scenario())


def test_start_reports_missing_program_and_startup_timeout(place: NbdSandbox) -> None:
    async def is_missing(*argv: str, **_: object) -> str:
        raise FileNotFoundError(2, "No such file or directory", argv[0])

    async def hangs(*argv: str, **_: object) -> str:
        await asyncio.Event().wait()
        return ""

    async def scenario() -> None:
        with pytest.raises(NbdError, match=r"^dir1: .*No such file or directory"):
            await DiskServer(place.export(), place.runtime, is_missing).start()
        with pytest.raises(NbdError, match=r"^dir1: .*did not start listening within 0\.1 s"):
            await DiskServer(place.export(), place.runtime, hangs).start(timeout_s=0.1)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": "../x"},
        {"name": ""},
        {"device": "dev/sda"},
        {"device": "/dev/sda\0"},
        {"peers": ()},
        {"listen": ()},
        {"peers": ("db-02",)},
        {"listen": ("10.0.3.4, 0.0.0.0",)},
    ],
)
def test_export_rejects_invalid_settings(place: NbdSandbox, wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError):
        replace(place.export(), **wrong)  # type: ignore[arg-type]


def _is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


def _threads(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/task").iterdir()))
