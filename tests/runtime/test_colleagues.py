"""What agents ask each other is answered, though the network loses some of it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast

import pytest

from agent.comm.comm import Comm
from agent.core.ids import NodeId
from agent.core.messages import Aside, Question, Told
from agent.runtime import colleagues
from agent.runtime.colleagues import Colleagues, Silent
from tests.runtime.waiting import on_loop, until
from tests.services import reraise

A, B = NodeId("a"), NodeId("b")


class Wire:
    """One of two nodes' comm, as far as colleagues need it; loses what `loses` says."""

    def __init__(self, me: NodeId) -> None:
        self._me, self.other, self.said = me, self, 0
        self.on_aside: Callable[[NodeId, Aside], None] = lambda _sender, _aside: None
        self.loses: Callable[[Aside], bool] = lambda _aside: False

    def why_no_aside(self, _peer: NodeId) -> str:
        return ""

    def say_aside(self, _peer: NodeId, aside: Aside) -> None:
        self.said += 1
        if not self.loses(aside):
            asyncio.get_running_loop().call_soon(self.other.on_aside, self._me, aside)


@asynccontextmanager
async def two() -> AsyncIterator[tuple[Wire, Colleagues, Wire, Colleagues]]:
    """Both nodes, with their colleagues at work."""
    wires = Wire(A), Wire(B)
    wires[0].other, wires[1].other = wires[1], wires[0]
    a, b = (Colleagues(cast(Comm, wire), reraise) for wire in wires)
    tasks = [asyncio.create_task(each.run()) for each in (a, b)]
    await asyncio.sleep(0)
    try:
        yield wires[0], a, wires[1], b
    finally:
        for task in tasks:
            task.cancel()


def once(kind: type[Aside]) -> Callable[[Aside], bool]:
    """The first one of that kind."""
    lost = list[Aside]()

    def loses(aside: Aside) -> bool:
        if isinstance(aside, kind) and not lost:
            lost.append(aside)
            return True
        return False

    return loses


@pytest.mark.parametrize("kind", [Question, Told])
@on_loop
async def test_a_question_or_an_answer_that_is_lost_is_said_again_in_time(
    kind: type[Aside], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(colleagues, "AGAIN_S", 0.1)
    async with two() as (one, a, other, b):
        one.loses = other.loses = once(kind)

        asked = list[bytes]()

        async def tell(body: bytes) -> bytes:
            asked.append(body)
            return body.upper()

        b.answer("word", tell)
        assert await a.ask(B, "word", b"x", within_s=20) == b"X"
        assert asked == [b"x"], "it is done once"


@on_loop
async def test_what_takes_long_is_done_once_and_its_end_is_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(colleagues, "AGAIN_S", 0.1)
    async with two() as (one, a, _, b):
        begun = list[bytes]()

        async def tell(body: bytes) -> bytes:
            begun.append(body)
            await until(lambda: one.said >= 2)
            return b"done"

        b.answer("work", tell)
        assert await a.ask(B, "work", b"x", within_s=20) == b"done"
        assert begun == [b"x"]


@on_loop
async def test_a_peer_that_never_answers_is_given_up_in_time() -> None:
    async with two() as (one, a, _, _):
        one.loses = lambda _aside: True
        with pytest.raises(Silent, match=r"no answer within 0\.1 s"):
            await a.ask(B, "word", b"x", within_s=0.1)


@on_loop
async def test_a_peer_that_has_just_started_is_not_taken_for_another_version() -> None:
    async with two() as (_, a, _, _):
        with pytest.raises(Silent, match="it has just started, or is another version"):
            await a.ask(B, "not there yet", b"x", within_s=5)
