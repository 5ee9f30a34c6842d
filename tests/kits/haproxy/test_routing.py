"""Tests of rules that route requests to another pool, with a real HAProxy and backends on loopback."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from agent.config.schema.rules import Rule, RuleTable
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy.clients import free_address, http_get, http_request, run_until, serving
from tests.kits.haproxy.conftest import FakeBackend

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
