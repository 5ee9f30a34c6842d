"""What HAProxy says of a pool's members, what of it is news, and what it has to be told. Pure.

Keeps: one event for each change, in order, the pool's after its member's; none for what an operator wants.
Source: HAProxy 2.6, management guide, section 9.1, "Statistics and monitoring".
"""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from recovery_kits.contract import PoolEvent

MemberState = Literal["up", "down", "closing", "draining", "drained"]
_STATES: dict[str, MemberState] = {  # the first word of its status
    "UP": "up",
    "no": "up",  # "no check"
    "DOWN": "down",
    "NOLB": "closing",
    "DRAIN": "draining",
    "MAINT": "drained",
}
_SECTIONS = {"FRONTEND", "BACKEND"}  # rows of their own; a resource may be called as its pool is
_ANSWERED = {"L4OK", "L6OK", "L7OK", "L7OKC"}


@dataclass(frozen=True)
class SeenMember:
    """One member, as HAProxy sees it."""

    name: str
    state: MemberState
    weight: int  # as in the file
    under_way: int  # requests
    total: int  # of them, since HAProxy began
    answer_ms: int  # on average, of the last 1,024
    begins_ms: int  # the same until the answer begins, without the time in the queue; 0: it isn't HTTP
    why: str = ""  # of one that is down
    weight_percent: int = 100  # of its weight, as it does
    at_once: int = 0  # the most requests that it gets at a time; 0: as many as come
    errors: int = 0  # of `total`, answered with a status of 5xx
    waiting: int = 0  # requests of clients that belong to it
    user_weight: int = 0  # as HAProxy was told
    answers: bool = False  # its last check; a new one is "up" before its first


@dataclass(frozen=True)
class SeenPool:
    """A pool, as HAProxy sees it; nothing is known before the first look."""

    members: tuple[SeenMember, ...] = ()
    waiting: int = 0  # requests in the queue


def read(pool: str, told: str, drains: Mapping[str, MemberState]) -> SeenPool:
    """From the answer to `show stat`. A member that is to be drained may be stopped: it isn't down."""
    rows = [row for row in csv.DictReader(told.lstrip("# ").splitlines()) if row["pxname"] == pool]
    members = tuple(_member(row, drains) for row in rows if row["svname"] not in _SECTIONS)
    return SeenPool(members, next((_number(row["qcur"]) for row in rows if row["svname"] == "BACKEND"), 0))


def with_replaced(pool: str, seen: SeenPool, told: Sequence[str]) -> SeenPool:
    """With the requests that workers from before a reload have under way, by their `show stat`."""
    earlier = Counter[str]()
    for answer in told:
        if answer.startswith("# pxname") and answer.endswith("\n\n"):  # else that worker has ended meanwhile
            earlier.update({each.name: each.under_way for each in read(pool, answer, {}).members})
    members = (replace(each, under_way=each.under_way + earlier[each.name]) for each in seen.members)
    return replace(seen, members=tuple(members))


def _member(row: Mapping[str, str], drains: Mapping[str, MemberState]) -> SeenMember:
    state = _STATES.get(row["status"].partition(" ")[0], "down")
    if state == "down" and row["svname"] in drains:
        state = "drained"
    why = ": ".join(filter(None, (row["check_desc"], row["last_chk"]))) if state == "down" else ""
    return SeenMember(
        name=row["svname"],
        state=state,
        weight=_number(row["weight"]),
        under_way=_number(row["scur"]),
        total=_number(row["stot"]),
        answer_ms=_number(row["ttime"]),
        begins_ms=_number(row["rtime"]),
        why=why,
        at_once=_number(row["slim"]),
        errors=_number(row["hrsp_5xx"]),
        waiting=_number(row["qcur"]),
        user_weight=_number(row["uweight"]),
        answers=state not in {"down", "drained"} and _last_check(row) in _ANSWERED,
    )


def _last_check(row: Mapping[str, str]) -> str:
    return row["check_status"].removeprefix("* ")  # the next one is under way


def _number(text: str) -> int:
    return int(text or 0)


def reached(pool: str, told: str) -> Mapping[str, bool] | None:
    """Which members answered their last check, from `show stat`; None: some weren't checked yet.

    Without those that aren't checked, such as a drained one. One failed check counts, though a member is "up"
    until the third.
    """
    rows = [row for row in csv.DictReader(told.lstrip("# ").splitlines()) if row["pxname"] == pool]
    checks = {row["svname"]: _last_check(row) for row in rows if row["check_status"]}
    watched = {row["svname"] for row in rows if not row["status"].startswith("MAINT")}
    if not rows or "INI" in checks.values():
        return None
    return {name: check in _ANSWERED for name, check in checks.items() if name in watched}


def as_known(before: SeenPool, now: SeenPool) -> SeenPool:
    """As people know it: who was down and is drained doesn't work yet."""
    down = {each.name: each for each in before.members if each.state == "down"}
    members = (
        replace(each, state="down", why=down[each.name].why)
        if each.name in down and each.state == "drained"
        else each
        for each in now.members
    )
    return replace(now, members=tuple(members))


def news(pool: str, before: SeenPool, now: SeenPool) -> Iterator[tuple[PoolEvent, str]]:
    """What people are told; who wasn't seen before counts as up."""
    were_down = {each.name for each in before.members if each.state == "down"}
    down = {each.name: each for each in now.members if each.state == "down"}
    serves, served = not _is_down(now), not _is_down(before)
    left = f"{_working(now)} of {len(now.members)} work"
    for name, member in down.items():
        if name not in were_down:
            yield "member-down", f"{name} of {pool} gets no requests ({member.why}); {left}"
    for each in now.members:
        if each.name in were_down and each.name not in down:
            yield "member-up", f"{each.name} of {pool} works again; {left}"
    if served and not serves:
        yield "pool-down", f"no member of {pool} works: clients get an error, or the sorry page"
    elif serves and not served:
        yield "pool-up", f"{pool} answers again; {left}"


def _working(seen: SeenPool) -> int:
    """One that is drained may be stopped, as is the member of a worker without an instance."""
    return sum(each.state not in {"down", "drained"} for each in seen.members)


def _is_down(seen: SeenPool) -> bool:
    return not _working(seen) and any(each.state == "down" for each in seen.members)


def orders(pool: str, seen: SeenPool, drains: Mapping[str, MemberState]) -> Sequence[str]:
    """What HAProxy is told so that those members, and no others, are drained."""
    found = list[str]()
    for each in seen.members:
        wanted = drains.get(each.name)
        if wanted is None and each.state in {"draining", "drained"}:
            found.append(f"set server {pool}/{each.name} state ready")
        elif wanted is not None and each.state != wanted:
            found.append(
                f"set server {pool}/{each.name} state {'drain' if wanted == 'draining' else 'maint'}"
            )
    return found
