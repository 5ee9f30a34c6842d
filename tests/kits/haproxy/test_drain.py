"""Tests of the drain procedure with a real HAProxy."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy.clients import free_address, http_get, run_until
from tests.kits.haproxy.conftest import FakeBackend

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("by_coordinator", "cuts"), [(False, False), (True, False), (False, True)])
def test_drain_keeps_sessions_then_diverts_them_and_finishes_requests(
    tools: Tools,
    members: tuple[FakeBackend, FakeBackend],
    *,
    by_coordinator: bool,
    cuts: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("recovery_kits.haproxy.kit.POLL_INTERVAL_S", 0.05)
    at, session = free_address(), dict[str, str]()

    def make_kit(session_timeout_ms: int) -> HaproxyKit:
        table = PoolTable(
            members=tuple(member.at for member in members),
            check_path="/health",
            affinity="active",
            cut_sessions=cuts,
            drain_session_timeout_ms=session_timeout_ms,
        )
        return HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), tools)

    async def serve(clients: ThreadPoolExecutor) -> None:
        kit = make_kit(600_000)

        def backend() -> dict[str, object]:
            return next((entry for entry in kit.details()["members"] if entry["name"] == leaves.at), {})

        await kit.restore()
        await run_until(kit.attend(), lambda: [m["answers"] for m in kit.details()["members"]] == [True] * 2)
        leaves, stays = members if http_get(at, cookies=session) == members[0].name else members[::-1]
        placement = {"name": stays.at, "for_s": "600"}
        await (
            kit.control("placed", placement) if by_coordinator else kit.control("drain", {"name": leaves.at})
        )
        assert {http_get(at) for _ in range(4)} == {stays.name}
        leaves.may_respond.clear()
        slow = clients.submit(http_get, at, "/slow", dict(session))
        await run_until(kit.attend(), lambda: backend()["under_way"])

        if by_coordinator:
            await kit.control("placed", {**placement, "diverted": leaves.at})
        else:
            assert backend()["drain"] == "sessions"
            kit = make_kit(1)  # After a restart of the agent, the limit counts from the command.
            await run_until(kit.attend(), lambda: backend().get("drain") == "requests")
        assert backend()["state"] == ("draining" if cuts else "drained")
        assert cuts or http_get(at, cookies=dict(session)) == stays.name
        leaves.may_respond.set()
        assert slow.result() == leaves.name
        await run_until(kit.attend(), lambda: by_coordinator or backend()["drain"] == "done")
        assert http_get(at, cookies=session) == stays.name

    with ThreadPoolExecutor(1) as clients:
        try:
            asyncio.run(serve(clients))
        finally:
            for member in members:
                member.may_respond.set()
            asyncio.run(make_kit(0).force_remove())
