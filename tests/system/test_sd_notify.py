"""Tests of the sd_notify messages and watchdog keep-alives, which are no-ops outside systemd."""

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.system.systemd import sd_notify
from tests.support.waiting import on_loop, until


@pytest.fixture(autouse=True)
def _no_systemd_around(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "JOURNAL_STREAM"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(params=["path", "path with @", "abstract"])
def heard(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[socket.socket]:
    """Yield a datagram socket that plays the role of systemd's notification socket."""
    if request.param == "abstract":
        shown = f"@kagemusha-test-{os.getpid()}"
        bound = "\0" + shown[1:]
    else:
        shown = bound = str(tmp_path / ("user@1000" if "@" in request.param else "notify"))
    monkeypatch.setenv("NOTIFY_SOCKET", shown)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(bound)
        sock.settimeout(10)
        yield sock


def test_each_notification_is_one_datagram(heard: socket.socket) -> None:
    sd_notify.notify("READY=1")
    sd_notify.notify("STOPPING=1")
    assert [heard.recv(100), heard.recv(100)] == [b"READY=1", b"STOPPING=1"]


@pytest.mark.parametrize("address", ["", "relative", "vsock:2:3"])
def test_notify_ignores_missing_or_unsupported_socket_address(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sd_notify.notify("READY=1")
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    sd_notify.notify("READY=1")


def test_notify_does_not_block_on_full_or_missing_socket(
    heard: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(10_000):  # Far more than the socket's queue holds.
        sd_notify.notify("WATCHDOG=1")
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere/at/all")
    sd_notify.notify("READY=1")


@pytest.mark.parametrize(
    ("limit_us", "pid", "period_s"),
    [
        ("3000000", None, 1.0),
        pytest.param("3000000", str(os.getpid()), 1.0, id="its own"),
        ("3000000", "1", None),
        ("", None, None),
        (None, None, None),
        ("soon", None, None),
    ],
)
def test_watchdog_period_is_derived_from_environment(
    limit_us: str | None, pid: str | None, period_s: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("WATCHDOG_USEC", limit_us), ("WATCHDOG_PID", pid)):
        if value is not None:
            monkeypatch.setenv(name, value)
    assert sd_notify.watchdog_period_s() == period_s


@on_loop
async def test_watchdog_is_fed_only_while_agent_is_healthy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said, works, looked = list[str](), True, list[bool]()
    monkeypatch.setattr(sd_notify, "notify", said.append)
    monkeypatch.setenv("WATCHDOG_USEC", "3000")

    def look() -> bool:
        looked.append(works)
        return works

    feeding = asyncio.create_task(sd_notify.feed_watchdog(look))
    await until(lambda: len(said) > 5)
    works = False
    looked.clear()
    await until(lambda: len(looked) > 5)
    fed = len(said)
    looked.clear()
    await until(lambda: len(looked) > 5)
    assert len(said) == fed
    assert set(said) == {"WATCHDOG=1"}
    feeding.cancel()
    await asyncio.wait([feeding])


@on_loop
async def test_feed_watchdog_returns_when_watchdog_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sd_notify, "notify", lambda _: pytest.fail("fed"))
    await sd_notify.feed_watchdog(lambda: True)


def test_under_systemd_is_detected_from_journal_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not sd_notify.under_systemd()
    monkeypatch.setenv("JOURNAL_STREAM", "8:12345")
    assert sd_notify.under_systemd()
