"""Tests of rules that route requests to another pool, with a real HAProxy and backends on loopback."""

import asyncio
import json
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from agent.config.schema.rules import Rule, RuleTable
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy.clients import free_address, http_get, http_request, run_until, serving
from tests.kits.haproxy.conftest import FakeBackend
from tests.support.waiting import wait_until

IMAGES = Rule("images", RuleTable(paths=("/images/*",), answer="pool images"))


def two_pools(shop: PoolTable, images: PoolTable, *rules: Rule) -> Pool:
    return Pool("shop", shop, rules or (IMAGES,), others=(Pool("images", images),))


def test_first_matching_rule_wins_for_responses_and_pools(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    rules = (
        Rule("secret", RuleTable(paths=("/images/secret",), answer="status 403")),
        Rule("logo", RuleTable(paths=("/images/logo",), answer="pool shop")),
        IMAGES,
        Rule("closed", RuleTable(answer="status 410")),
    )
    pool = two_pools(*(PoolTable(members=(each.at,)) for each in members), *rules)
    with serving(tools, pool) as at:
        assert [http_get(at, path) for path in ("/images/logo", "/images/a")] == ["app-01", "app-02"]
        assert [http_request(at, path)[0] for path in ("/images/secret", "/")] == [403, 410]


def test_session_affinity_is_kept_per_pool(members: tuple[FakeBackend, FakeBackend], tools: Tools) -> None:
    both = PoolTable(members=tuple(each.at for each in members), balance="round-robin", affinity="active")
    cookies = dict[str, str]()
    with serving(tools, two_pools(both, both)) as at:
        reached = {(path, http_get(at, path, cookies)) for path in ("/", "/images/a") * 6}
    assert len(reached) == 2


def test_each_pool_has_its_own_sorry_page_and_counts(
    members: tuple[FakeBackend, FakeBackend], tools: Tools, tmp_path: Path
) -> None:
    (page := tmp_path / "sorry.html").write_text("no images")
    orders = (RequestClass("orders", ClassTable(importance=1, paths=("/orders/*",))),)
    images = Pool("images", PoolTable(members=(str(free_address()),), sorry_page=page), classes=orders)
    pool = Pool("shop", PoolTable(members=(members[0].at,)), (IMAGES,), orders, others=(images,))
    kit = HaproxyKit(HaproxyParameters(listen=(at := free_address(),), pool=pool), tools)

    def counted() -> list[list[int]]:
        seen = kit.details()
        return [[each["requests"] for each in pool["classes"]] for pool in (seen, *seen["others"])]

    async def serve() -> None:
        await kit.restore()
        assert (await asyncio.to_thread(http_request, at, "/images/a"))[:2] == (503, "no images")
        assert await asyncio.to_thread(http_get, at, "/orders/1") == "app-01"
        await run_until(kit.attend(), lambda: counted() == [[1, 0], [0, 1]])
        await run_until(kit.attend(), lambda: kit.details()["others"][0]["members"][0]["state"] == "down")
        assert await kit.reach() == {members[0].at: True, images.settings.members[0]: False}

    try:
        asyncio.run(serve())
    finally:
        asyncio.run(kit.force_remove())


def test_placement_drain_and_rule_commands_apply_to_routed_pool(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    first, second = (each.at for each in members)
    pool = two_pools(PoolTable(members=(first,)), PoolTable(members=(first, second), balance="round-robin"))
    pool = replace(pool, others=(replace(pool.others[0], is_placed=True),))
    kit = HaproxyKit(HaproxyParameters(listen=(at := free_address(),), pool=pool), tools)

    async def answering() -> set[str]:
        return {await asyncio.to_thread(http_get, at, "/images/a") for _ in range(4)}

    async def serve() -> None:
        await kit.restore()
        told = await kit.control("placed", {"pool": "images", "name": second, "for_s": "600"})
        assert json.loads(told)["pool"] == "images"
        assert (await answering(), await asyncio.to_thread(http_get, at)) == ({"app-02"}, "app-01")
        await kit.control("placed", {"pool": "images", "name": f"{first} {second}", "for_s": "600"})
        await kit.control("drain", {"name": second})
        assert await answering() == {"app-01"}
        await kit.control("drain", {"name": first})
        await kit.control("end-drain", {"name": second})
        assert await answering() == {"app-02"}
        await kit.control("end-drain", {"name": first})
        await kit.control("rule", {"name": "images", "on": "no"})
        assert await answering() == {"app-01"}

    try:
        asyncio.run(serve())
    finally:
        asyncio.run(kit.force_remove())


def test_tcp_rules_route_and_reject_by_client(members: tuple[FakeBackend, FakeBackend], tools: Tools) -> None:
    rules = (
        Rule("office", RuleTable(clients=(ip_network("127.0.0.2"),), answer="pool images")),
        Rule("guests", RuleTable(clients=(ip_network("127.0.0.2/31"),), answer="status 403")),
        Rule("busy", RuleTable(busy_above=100, answer="sorry")),
    )
    pool = two_pools(*(PoolTable(members=(member.at,), protocol="tcp") for member in members), *rules)
    with serving(tools, pool) as at:
        assert [http_get(at), http_get(at, source="127.0.0.2")] == ["app-01", "app-02"]
        with pytest.raises(ConnectionError):
            http_request(at, source="127.0.0.3")
        kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool), tools)
        asyncio.run(kit.control("rule", {"name": "guests", "on": "no"}))
        assert http_get(at, source="127.0.0.3") == "app-01"


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_first_usable_fallback_serves_until_the_pool_returns(
    members: tuple[FakeBackend, FakeBackend], tools: Tools, protocol: str
) -> None:
    def table(member: object, fallback: str) -> PoolTable:
        return PoolTable(members=(str(member),), protocol=protocol, check="tcp", fallback=fallback)

    def covered_after(verb: str, member: FakeBackend) -> list[str]:
        asyncio.run(kit.control(verb, {"name": member.at}))
        details = kit.details()
        return [served["pool"] for served in (details, *details["others"]) if served.get("is_covered")]

    others = (Pool("dead", table(free_address(), "spare")), Pool("spare", table(members[1].at, "shop")))
    rule = Rule("office", RuleTable(clients=(ip_network("127.0.0.2"),), answer="pool dead"))
    pool = Pool("shop", table(members[0].at, "dead"), (rule,), others=others)
    with serving(tools, pool) as at:
        kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool), tools)
        wait_until(lambda: covered_after("end-drain", members[0]) == ["dead"])
        assert [http_get(at), http_get(at, source="127.0.0.2")] == ["app-01", "app-02"]
        assert (covered_after("drain", members[0]), http_get(at)) == (["shop", "dead"], "app-02")
        assert covered_after("drain", members[1]) == []
        assert (covered_after("end-drain", members[0]), http_get(at)) == (["dead", "spare"], "app-01")
