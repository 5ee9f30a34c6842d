"""Tests of the `link` kit, which reports the targets that a node can reach."""

import asyncio
import errno
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.config.errors import BadParameter
from agent.config.toml.host_port import HostPort
from agent.core.enums import Health
from recovery_kits.contract import Site, Tools, Unanswered
from recovery_kits.link import LinkKit, LinkParameters, targets
from recovery_kits.testing import KitContract, NoAws
from tests.support.ports import free_port
from tests.support.waiting import on_loop

LOCALHOST = "127.0.0.1"


@pytest.fixture
def listeners() -> Iterator[list[socket.socket]]:
    """Yield two listening sockets."""
    opened = [socket.create_server((LOCALHOST, free_port())) for _ in range(2)]
    yield opened
    for each in opened:
        each.close()


@pytest.fixture
def ports(listeners: list[socket.socket]) -> tuple[HostPort, ...]:
    return tuple(HostPort(LOCALHOST, each.getsockname()[1]) for each in listeners)


@pytest.fixture
def kit(ports: tuple[HostPort, ...], tmp_path: Path) -> LinkKit:
    return make_kit(tmp_path, *ports)


def make_kit(folder: Path, *ports: HostPort) -> LinkKit:
    tools = Tools(tag="link-back", node="db-01", run=None, aws=NoAws(), site=Site(runtime_dir=folder))  # type: ignore[arg-type]
    return LinkKit(LinkParameters(reach=ports), tools)


class TestLink(KitContract):
    """The kit contract suite, applied to the `link` kit."""

    kit = LinkKit

    @pytest.fixture
    def parameters(self, ports: tuple[HostPort, ...]) -> LinkParameters:
        return LinkParameters(reach=ports)


@on_loop
async def test_each_unreachable_target_is_reported(
    kit: LinkKit, listeners: list[socket.socket], ports: tuple[HostPort, ...]
) -> None:
    first, second = map(str, ports)
    assert await kit.reach() == {first: True, second: True}
    listeners[0].close()
    assert await kit.reach() == {first: False, second: True}
    assert [each.problem for each in await kit.validate()] == [f"cannot connect to {first}"]
    assert all(each.note for each in await kit.validate())


@on_loop
async def test_check_is_unknown_when_targets_are_unreachable(
    kit: LinkKit, listeners: list[socket.socket]
) -> None:
    await kit.restore()
    for each in listeners:
        each.close()
    check = await kit.quick_check()
    assert check.health is Health.UNKNOWN
    assert "cannot connect to 127.0.0.1:" in check.why


@on_loop
async def test_silent_target_is_unreachable_after_connect_timeout(tmp_path: Path) -> None:
    with socket.create_server((LOCALHOST, 0), backlog=0) as full:
        port = full.getsockname()[1]
        waiting = [socket.socket() for _ in range(3)]
        for each in waiting:
            each.setblocking(False)
            assert each.connect_ex((LOCALHOST, port)) == errno.EINPROGRESS
        async with asyncio.timeout(10 * targets.CONNECT_TIMEOUT_S):
            assert await make_kit(tmp_path, HostPort(LOCALHOST, port)).reach() == {
                f"{LOCALHOST}:{port}": False
            }
        for each in waiting:
            each.close()


@on_loop
async def test_dns_outage_uses_cached_address_or_raises_unanswered(
    tmp_path: Path, ports: tuple[HostPort, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    name = HostPort("db.example.com", ports[0].port)
    kit, answers = make_kit(tmp_path, name), [[(None, None, None, "", (LOCALHOST, name.port))]]

    def look_up(*_asked: object, **_options: object) -> list[tuple[object, ...]]:
        if not answers:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return answers.pop()  # type: ignore[return-value]

    monkeypatch.setattr(targets.socket, "getaddrinfo", look_up)
    assert await kit.reach() == {str(name): True}
    assert await kit.reach() == {str(name): True}
    with pytest.raises(Unanswered, match=r"db\.example\.com:.*Temporary failure"):
        await make_kit(tmp_path, name).reach()


@on_loop
async def test_local_descriptor_exhaustion_raises_unanswered(
    kit: LinkKit, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(*_where: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(asyncio, "open_connection", connect)
    with pytest.raises(Unanswered, match="Too many open files"):
        await kit.reach()


def test_duplicate_target_is_rejected() -> None:
    twice = HostPort("10.0.3.21", 8080)
    with pytest.raises(BadParameter, match="twice"):
        LinkParameters(reach=(twice, twice))


@on_loop
async def test_link_with_comm_path_counts_unresolved_name_as_unreachable_without_alarm(kit, monkeypatch):
    def look_up(*_, **__):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(targets.socket, "getaddrinfo", look_up)
    kit = LinkKit(LinkParameters(reach=(HostPort("db.example.com", 443),), comm_path="main"), kit.tools)
    await kit.restore()
    assert await kit.reach() == {"db.example.com:443": False}
    assert (await kit.quick_check()).health is Health.OK
    assert [finding.note for finding in await kit.validate()] == [True]
