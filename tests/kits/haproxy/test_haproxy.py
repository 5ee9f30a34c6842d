"""Tests of the `haproxy` kit with a real HAProxy and backends on loopback."""

import asyncio
import socket
import ssl
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import KitError, Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.mirror.certificates import credentials
from recovery_kits.testing import KitContract
from tests.kits.haproxy.clients import (
    FULL_RUN,
    BackgroundClient,
    admin_command,
    free_address,
    http_get,
    pool_stats,
    run_until,
    serving,
)
from tests.kits.haproxy.conftest import FakeBackend
from tests.support.output import raises_with_output

pytestmark = pytest.mark.exhaustive


class TestHaproxy(KitContract):
    kit = HaproxyKit

    @pytest.fixture
    def parameters(self, members: tuple[FakeBackend, FakeBackend]) -> HaproxyParameters:
        pool = Pool("shop", PoolTable(members=tuple(each.at for each in members)))
        return HaproxyParameters(listen=(free_address(),), pool=pool)

    @pytest.fixture
    def run(self, real_run: object) -> object:
        return real_run

    @pytest.fixture
    def tools(self, tools: Tools) -> Tools:
        return tools


def test_balancer_serves_only_in_service_and_reconfigures_without_errors(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, sorry = free_address(), tools.site.runtime_dir / "sorry.html"
    sorry.write_text("closed")
    shop = PoolTable(members=tuple(each.at for each in members), sorry_page=sorry)

    def kit(**changes: Any) -> HaproxyKit:
        return HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", replace(shop, **changes))), tools)

    orders = tools.site.runtime_dir / "haproxy" / "res" / "orders"

    async def serve() -> None:
        await run_until(kit().stand_by(), orders.exists)
        await kit().remove()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.to_thread(http_get, at)

        await kit().restore()
        with BackgroundClient(lambda: http_get(at)) as visitor:
            await run_until(kit().attend(), lambda: {*visitor.answers} == {"app-01", "app-02"})
            await run_until(
                kit(balance="round-robin").attend(),
                lambda: "roundrobin" in admin_command(orders, "show stat"),
            )
            with raises_with_output(KitError, "regex|expression", match="HAProxy rejected its configuration"):
                await run_until(kit(check_expect="(").attend(), lambda: False)

            first = {"name": members[0].at}
            assert (
                await kit().control("drain", first)
                == f"backend {members[0].at} is set to drain and receives no new clients"
            )
            await kit().recover()
            await kit(balance="round-robin").recover()  # The changed setting causes a reload.
            visitor.answers.clear()
            await run_until(kit(balance="round-robin").attend(), lambda: len(visitor.answers) > 50)
            assert {*visitor.answers[2:]} == {"app-02"}
            await kit(balance="round-robin").control("end-drain", first)
            await run_until(kit(balance="round-robin").attend(), lambda: "app-01" in visitor.answers)
        assert visitor.errors == []

        # No request is in flight now. One that the backend had accepted would fail instead of being repeated.
        members[0].shutdown()
        members[0].server_close()
        assert {await asyncio.to_thread(http_get, at) for _ in range(50)} == {"app-02"}

        members[1].shutdown()
        members[1].server_close()
        with pytest.raises(ConnectionError, match="503: closed"):
            await asyncio.to_thread(http_get, at)
        with socket.create_connection((at.host, at.port), timeout=5) as left:
            await kit().remove()
            with pytest.raises(ConnectionResetError):
                left.recv(1)
        assert (await kit().quick_check()).why == f"HAProxy is not listening on {at}"
        await kit().force_remove()
        assert (await kit().quick_check()).why == "HAProxy is not running"

    asyncio.run(serve())


def test_withdraw_stops_haproxy_process(members: tuple[FakeBackend, FakeBackend], tools: Tools) -> None:
    pool = Pool("shop", PoolTable(members=tuple(each.at for each in members)))
    kit = HaproxyKit(HaproxyParameters(listen=(free_address(),), pool=pool), tools)
    orders = tools.site.runtime_dir / "haproxy" / "res" / "orders"

    async def delete() -> None:
        await kit.restore()
        await kit.remove()
        assert admin_command(orders, "show stat")
        await kit.withdraw()
        with pytest.raises((ConnectionRefusedError, FileNotFoundError)):
            admin_command(orders, "show stat")

    asyncio.run(delete())


def test_remove_warns_only_if_it_has_to_kill_haproxy(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    pool, forced = Pool("shop", PoolTable(members=tuple(member.at for member in members))), list[str]()
    parameters = HaproxyParameters(listen=(free_address(),), pool=pool)
    kit = HaproxyKit(parameters, replace(tools, report_forced_stop=forced.append))

    async def stop() -> None:
        await kit.remove()
        await kit.restore()
        await kit.remove()
        assert forced == []
        await kit.restore()
        (tools.site.runtime_dir / "haproxy" / "res" / "orders").unlink()
        await kit.remove()

    asyncio.run(stop())
    assert forced == ["HAProxy did not confirm that its ports were closed, so it was killed"]


def test_two_balancers_on_one_node_are_independent(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    pool = Pool("shop", PoolTable(members=tuple(each.at for each in members)))
    with serving(replace(tools, tag="lb-one"), pool) as first:
        with serving(replace(tools, tag="lb-two"), pool) as second:
            assert {http_get(first), http_get(second)} <= {"app-01", "app-02"}
        assert http_get(first)
        with pytest.raises(ConnectionRefusedError):
            http_get(second)


def test_certificate_renewal_causes_no_client_errors(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, folder = free_address(), tools.site.runtime_dir / "tls"
    folder.mkdir()
    pool = Pool("shop", PoolTable(members=(members[0].at,)))
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool, certificates=folder), tools)

    def renew(number: int) -> str:
        made = credentials([bytes([number]) * 32])
        (folder / "shop.pem").write_text(made.certificate + made.private_key)
        return made.certificate.strip()

    def shows(visitor: BackgroundClient, certificate: str) -> bool:
        return certificate in visitor.answers

    async def serve() -> None:
        renew(0)
        await kit.restore()
        with BackgroundClient(
            lambda: ssl.get_server_certificate((at.host, at.port), timeout=5).strip()
        ) as visitor:
            for number in range(1, 21 if FULL_RUN else 4):
                await run_until(kit.attend(), partial(shows, visitor, renew(number)))
        assert visitor.errors == []
        await kit.force_remove()

    asyncio.run(serve())


def test_backends_are_monitored_while_haproxy_rejects_new_configuration(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, told = free_address(), list[str]()
    tools = replace(tools, tell_pool=lambda event, _text: told.append(event))
    shop = PoolTable(members=tuple(each.at for each in members))

    def kit(pool: str, **changes: Any) -> HaproxyKit:
        return HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool(pool, replace(shop, **changes))), tools)

    async def serve() -> None:
        await kit("shop").restore()
        await run_until(kit("renamed").attend(), lambda: http_get(at) and kit_is("renamed"))
        assert told == []
        members[0].shutdown()
        members[0].server_close()
        refused = kit("renamed", check_expect="(")
        async with asyncio.timeout(20):
            while not told:
                with suppress(KitError):
                    await refused.attend()
                await asyncio.sleep(0.2)
        assert told == ["member-down"]
        await kit("renamed").force_remove()

    def kit_is(pool: str) -> bool:
        orders = tools.site.runtime_dir / "haproxy" / "res" / "orders"
        return f"{pool},BACKEND" in admin_command(orders, "show stat")

    asyncio.run(serve())


def test_never_healthy_worker_is_drained_until_instance_is_placed(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, off, told = free_address(), str(free_address()), list[str]()
    tools = replace(tools, tell_pool=lambda event, _text: told.append(event))
    pool = Pool("shop", PoolTable(members=(members[0].at, off)), is_placed=True)
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool), tools)
    both = {"name": f"{members[0].at} {off}", "for_s": "120"}

    def states() -> list[str]:
        return [each["state"] for each in kit.details()["members"]]

    async def serve() -> None:
        await kit.restore()
        await run_until(
            kit.attend(), lambda: states() == ["up", "drained"] and pool_stats(tools).members[0].answers
        )
        await kit.control("placed", {**both, "unknown": both["name"]})
        assert (states(), told) == (["up", "drained"], [])

        members[0].shutdown()
        members[0].server_close()
        await run_until(kit.attend(), lambda: told)
        assert (states(), told) == (["down", "drained"], ["member-down", "pool-down"]), "it did answer"

        await kit.control("placed", both)
        await run_until(kit.attend(), lambda: len(told) > 1)
        assert states() == ["down", "down"]

    try:
        asyncio.run(serve())
    finally:
        asyncio.run(kit.force_remove())
