"""Tests of the notices about backend state changes, and of the drain commands sent to HAProxy."""

from collections.abc import Mapping
from dataclasses import replace
from itertools import accumulate, pairwise, permutations
from types import MappingProxyType

from recovery_kits.haproxy.members import (
    BackendState,
    PoolStats,
    drain_commands,
    for_reporting,
    health_events,
    parse_stats,
)

ABC = ("a", "b", "c")
COLUMNS = "pxname,svname,qcur,scur,stot,status,weight,check_desc,last_chk,ttime,rtime,slim,hrsp_5xx,uweight,"
COLUMNS += "check_status,check_code"


def pool_stats(drains: Mapping[str, BackendState] = MappingProxyType({}), /, **states: str) -> PoolStats:
    """Build the statistics of a pool with the backends `ABC`. Backends that are not in `states` are up."""
    checks = {name: "L4TOUT" if states.get(name, "").startswith("DOWN") else "L4OK" for name in ABC}
    rows = [
        f"shop,{name},,0,5,{states.get(name, 'UP')},1,Layer4 timeout,,7,6,,,1,{checks[name]}," for name in ABC
    ]
    stats = "\n".join(
        [f"# {COLUMNS}", "web,FRONTEND,,0,9,OPEN,,,,,,,,", *rows, "shop,BACKEND,4,0,9,UP,3,,,7,6,,,3", ""]
    )
    return parse_stats("shop", stats, drains)


def notices(*steps: PoolStats) -> list[str]:
    """Return the notices for a sequence of pool states, each as its event kind and the name of the backend
    or pool.
    """
    known = accumulate(steps, for_reporting)
    return [
        f"{event} {text.removeprefix('Backend ').split()[0]}"
        for before, now in pairwise(known)
        for event, text in health_events("shop", before, now)
    ]


def test_frontend_named_like_pool_is_not_parsed_as_backend() -> None:
    rows = ("shop,FRONTEND,,0,9,OPEN,,,,,,,,", "shop,a,,0,5,UP,1,,,7,6,,,1,L4OK", "shop,BACKEND,4,0,9,UP,3")
    assert [each.name for each in parse_stats("shop", "\n".join([f"# {COLUMNS}", *rows]), {}).members] == [
        "a"
    ]


def test_each_change_emits_one_notice_with_pool_notice_after_backend() -> None:
    for down in permutations(ABC):
        for up in permutations(ABC):
            steps = [PoolStats(), pool_stats()]
            steps += [pool_stats(**dict.fromkeys(down[:count], "DOWN 1/2")) for count in (1, 1, 2, 3, 3)]
            steps += [pool_stats(**dict.fromkeys(set(ABC) - {*up[:count]}, "DOWN")) for count in (1, 2, 2, 3)]
            went, came = [f"member-down {each}" for each in down], [f"member-up {each}" for each in up]
            assert notices(*steps) == [*went, "pool-down shop", came[0], "pool-up shop", *came[1:]]


def test_backend_already_down_at_takeover_emits_notice() -> None:
    (event, text), *_ = health_events("shop", PoolStats(), pool_stats(b="DOWN"))
    assert (event, text) == (
        "member-down",
        "Backend b of shop is down and receives no requests (Layer4 timeout); 2 of 3 backends are healthy.",
    )


def test_stopping_drained_backend_emits_no_notice() -> None:
    drains: Mapping[str, BackendState] = {"a": "draining"}
    assert (
        notices(
            pool_stats(),
            pool_stats(drains, a="DRAIN"),
            pool_stats(drains, a="DOWN"),
            pool_stats(drains, a="DRAIN"),
            pool_stats(),
        )
        == []
    )
    assert notices(pool_stats(), pool_stats(a="NOLB")) == []


def test_pool_is_down_when_all_undrained_backends_fail() -> None:
    spare: Mapping[str, BackendState] = {"c": "draining"}
    well, ill = pool_stats(spare, c="DOWN"), pool_stats(spare, **dict.fromkeys(ABC, "DOWN"))
    better = pool_stats(spare, b="DOWN", c="DOWN")
    assert notices(well, ill, better) == [
        "member-down a",
        "member-down b",
        "pool-down shop",
        "member-up a",
        "pool-up shop",
    ]
    assert [text.rpartition("; ")[2] for _, text in health_events("shop", well, better)] == [
        "1 of 3 backends are healthy."
    ]


def test_draining_failed_backend_does_not_emit_up_notice() -> None:
    drains: Mapping[str, BackendState] = {"a": "draining"}
    steps = [pool_stats(), pool_stats(a="DOWN"), pool_stats(drains, a="DOWN"), pool_stats(drains, a="MAINT")]
    assert notices(*steps) == ["member-down a"]
    assert notices(*steps, pool_stats()) == ["member-down a", "member-up a"]
    all_down = dict.fromkeys(ABC, "DOWN")
    assert "pool-up shop" not in notices(
        pool_stats(**all_down), pool_stats(dict.fromkeys(ABC, "draining"), **all_down)
    )


def test_drain_commands_reconcile_haproxy_with_operator_overrides() -> None:
    assert drain_commands("shop", pool_stats(a="DRAIN", b="MAINT"), {"b": "draining", "c": "drained"}) == [
        "set server shop/a state ready",
        "set server shop/b state drain;set server shop/b health down",
        "set server shop/c state maint",
    ]
    assert drain_commands("shop", pool_stats(a="DRAIN", c="MAINT"), {"a": "draining", "c": "drained"}) == []


def test_mass_failure_emits_a_bounded_number_of_notices() -> None:
    backend = pool_stats(a="DOWN").members[0]
    down = PoolStats(tuple(replace(backend, name=str(number)) for number in range(3_000)))
    *named, rest, pool = health_events("shop", PoolStats(), down)
    assert (len(named), pool[0]) == (20, "pool-down")
    assert rest == (
        "member-down",
        "Further backends of shop are down (2980 more); 0 of 3000 backends are healthy.",
    )


def test_pool_totals_include_requests_that_reached_no_backend() -> None:
    def totals(responses_5xx: str) -> tuple[int, int, int]:
        row = f"shop,BACKEND,0,0,90,DOWN,0,,,7,6,,{responses_5xx},0,,,2,3"
        stats = parse_stats("shop", f"# {COLUMNS},econ,eresp\n{row}\n", {})
        return stats.requests, stats.errors, stats.answer_ms

    assert totals("80") == (90, 80, 7)
    assert totals("") == (90, 5, 7)  # A TCP pool has no status codes.


def test_response_of_backend_is_output_and_stays_out_of_the_event() -> None:
    row = "shop,a,,0,5,DOWN,1,Layer7 wrong status,no login with hunter2,7,6,,,1,L7STS,500"
    stats = parse_stats("shop", f"# {COLUMNS}\n{row}\nshop,BACKEND,4,0,9,UP,3,,,7,6,,,3,,\n", {})
    assert (stats.members[0].why, stats.members[0].output) == (
        "Layer7 wrong status 500",
        "no login with hunter2",
    )
    (_, text), *_ = health_events("shop", pool_stats(), stats)
    assert "(Layer7 wrong status 500)" in text
