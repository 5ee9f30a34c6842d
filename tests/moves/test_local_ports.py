"""Tests that only a port which serves another resource on loopback, and never has answered, is local."""

import socket
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from agent.moves.client_paths import local_ports, monitor
from recovery_kits.contract import Check
from recovery_kits.linux.sockets import TcpListener
from tests.executor.test_health_checks import health_check, web_config
from tests.moves.test_client_paths import fast_probes_of_top_resource, listening_at_vip, until_paths
from tests.support.health_server import health_server
from tests.support.in_process_agent import make_backend
from tests.support.in_process_pair import running_pair
from tests.support.waiting import on_loop, until

__all__ = ["fast_probes_of_top_resource"]


def with_front_end(home, server) -> str:
    """Return a configuration in which an application uses `web`, which `server` stands for."""
    scripts = "".join(f'{key} = "{home}/web.sh"\n' for key in ("restore", "remove", "quick_check"))
    front_end = (
        f'[hierarchy.app.resource.front]\nkit = "generic"\nid = "front"\ndepends_on = ["web"]\n{scripts}'
    )
    return web_config(home, settings=health_check(server)) + front_end


def shown_by(node) -> list[tuple[str, bool]]:
    paths = make_backend(node.agent).reports.status().hierarchies[0].client_paths
    return [(path.state, path.is_local) for path in paths]


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        (["127.0.0.1"], True),
        (["127.0.0.1", "::1"], True),
        (["::ffff:127.0.0.1"], True),
        ([], False),
        (["0.0.0.0"], False),
        (["127.0.0.1", "::"], False),
        (["127.0.0.1", "10.0.1.4"], False),
        (["::ffff:10.0.1.4"], False),
    ],
)
def test_port_is_loopback_only_if_all_its_listeners_are(addresses, expected):
    listeners = [TcpListener(address, 5432, "1", 0) for address in addresses]
    others = [TcpListener("0.0.0.0", 80, "2", 0), TcpListener("127.0.0.1", 25, "3", 0)]
    assert local_ports.is_loopback_only([*listeners, *others], 5432) is expected


@on_loop
async def test_unreadable_socket_table_makes_no_port_local(monkeypatch):
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        port = server.getsockname()[1]
        assert await local_ports.listens_only_on_loopback(port)
        monkeypatch.setattr(local_ports, "tcp_listeners", Mock(side_effect=PermissionError))
        assert not await local_ports.listens_only_on_loopback(port)


@pytest.mark.slow
@on_loop
async def test_port_of_a_dependency_is_local_on_every_node_until_it_has_answered(tmp_path):
    async with health_server() as server, running_pair(tmp_path, with_front_end(tmp_path, server)) as (a, b):
        await until(lambda: shown_by(a) == shown_by(b) == [("unverified", True)] * 2)
        async with listening_at_vip(server.port):
            await until(lambda: shown_by(b) == [("ok", False)] * 2)
        await until(lambda: shown_by(a) == shown_by(b) == [("failed", False)])


@pytest.mark.slow
@on_loop
async def test_loopback_port_on_which_only_an_address_depends_is_not_local(tmp_path):
    async with (
        health_server() as server,
        running_pair(tmp_path, web_config(tmp_path, settings=health_check(server))) as (_, b),
    ):
        await until_paths(b, a="unverified", b="unverified")
        assert shown_by(b) == [("unverified", False)] * 2


@pytest.mark.slow
@on_loop
async def test_filtered_port_on_all_addresses_is_not_local(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "build_probe", lambda *_: AsyncMock(return_value=Check.failed("timed out")))
    async with health_server() as server:
        monkeypatch.setattr(
            local_ports, "tcp_listeners", lambda: [TcpListener("0.0.0.0", server.port, "1", 0)]
        )
        async with running_pair(tmp_path, with_front_end(tmp_path, server)) as (_, b):
            await until_paths(b, a="unverified", b="unverified")
            assert shown_by(b) == [("unverified", False)] * 2


@pytest.mark.slow
@on_loop
async def test_port_that_answers_only_the_standby_is_not_local(tmp_path, monkeypatch):
    """A firewall rule can forward the requests of other hosts to loopback."""
    probe = monitor.ClientPathMonitor._probe

    async def answer_standby(self, path):
        if path.key.remote:
            self._record(path, monitor.OK, Check.ok())
        else:
            await probe(self, path)

    monkeypatch.setattr(monitor.ClientPathMonitor, "_probe", answer_standby)
    async with health_server() as server, running_pair(tmp_path, with_front_end(tmp_path, server)) as (a, _):
        await until(lambda: any(path.is_local for path in a.agent.node.state.client_paths))
        await until(lambda: shown_by(a) == [("unverified", False), ("ok", False)])
