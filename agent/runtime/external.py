"""What the core asks of the world outside the cluster: a vote, evidence, a sign of life.

Keeps: each question is answered once, within a limit, by an event; none is repeated here, for whether to
ask again is the core's to decide; nobody waits for the answer.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from agent.arbiters.contract import Arbiter, ArbiterRefused, ArbiterUnanswered, Conflict, Record, Version
from agent.arbiters.factory import open_arbiter
from agent.aws import AwsSession
from agent.aws.errors import AwsError
from agent.config.model import Config
from agent.config.toml.host_port import HostPort
from agent.core.authority.joint_arbiter import Held, joined, parted
from agent.core.effects import AskArbiter
from agent.core.enums import ArbiterOutcome
from agent.core.events import ArbiterAnswered, Event, FencingEnded, OutsideProbed
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import ArbiterRecord
from agent.fencing.factory import open_levels
from agent.fencing.levels import NotFenced
from agent.system.realtime import precede

PROBE_LIMIT_S = 2.0

_log = logging.getLogger(__name__)


class Outside:
    """Asks on behalf of one agent; make it in the event loop's thread."""

    def __init__(
        self, me: NodeId, config: Config, clock_ms: Callable[[], Instant], feed: Callable[[Event], None]
    ) -> None:
        self._me, self._config, self._clock_ms, self._feed = me, config, clock_ms, feed
        self._arbiters = _open_arbiters(config, config.cluster.heartbeat.dead_after_ms)
        # Who holds a vote for long has time for slow answers: given up in haste, none would ever count.
        self._patient = _open_arbiters(config, config.cluster.alone_ms)
        self._held_long = set[HierarchyId]()
        self._aws = AwsSession(config.aws.region)  # its own: fencing doesn't wait for a kit's calls
        self._levels = open_levels(config.fencing_levels, me, self._aws.ec2)
        self.warm = asyncio.Event()  # the first questions wait for what `warm_up` loads
        self._tasks = set[asyncio.Task[None]]()

    @property
    def arbiter(self) -> Arbiter | None:
        """The one that stays, of two; None: there is none."""
        return self._arbiters[-1] if self._arbiters else None

    async def warm_up(self) -> None:
        """Load what the first question needs, before it is urgent."""
        try:
            for arbiter in self._arbiters:
                await arbiter.warm_up()
        except (ArbiterUnanswered, ArbiterRefused, AwsError) as error:
            _log.warning("the arbiter can't be used yet: %s", error)
        finally:
            self.warm.set()

    def use(self, config: Config) -> None:
        """A reload changed which addresses are probed; the rest needs a restart."""
        self._config = config

    def ask_arbiter(self, question: AskArbiter) -> None:
        """`ArbiterAnswered(question.request)` comes back."""
        is_long = question.write is not None and question.write.long
        arbiters = self._patient if is_long and question.hierarchy in self._held_long else self._arbiters
        assert arbiters, question
        self._begin(self._ask(arbiters, question), f"arbiter {question.request}")

    def probe(self) -> None:
        """`OutsideProbed` comes back."""
        self._begin(self._probe(self._config.isolation_check), "isolation check")

    def fence(self, node: NodeId) -> None:
        """`FencingEnded(node)` comes back."""
        self._begin(self._fence(node), f"fence {node}")

    async def close(self) -> None:
        """Ask nothing more, and let go of threads and connections."""
        for task in self._tasks:
            task.cancel()
        for arbiter in (*self._arbiters, *self._patient):
            arbiter.close()
        self._aws.close()

    def _begin(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # a defect of ours: the loop's handler tells it

    async def _ask(self, arbiters: Sequence[Arbiter], question: AskArbiter) -> None:
        await self.warm.wait()
        outcome, record, version, why = await _answer_of_all(arbiters, question, self._me)
        if outcome in {ArbiterOutcome.OK, ArbiterOutcome.CONFLICT}:
            holds = record is not None and record.long and record.candidate == self._me
            (self._held_long.add if holds else self._held_long.discard)(question.hierarchy)
        self._feed(
            ArbiterAnswered(
                self._clock_ms(), question.request, outcome, record=record, version=version, why=why
            )
        )

    async def _probe(self, addresses: tuple[HostPort, ...]) -> None:
        answers = await asyncio.gather(*(reaches(each) for each in addresses))
        self._feed(OutsideProbed(self._clock_ms(), sum(answers), len(answers)))

    async def _fence(self, node: NodeId) -> None:
        try:
            fenced, text = True, str(await self._levels.fence(node))
        except NotFenced as error:
            fenced, text = False, str(error)
        self._feed(FencingEnded(self._clock_ms(), node, fenced, text))


async def reaches(address: HostPort) -> bool:
    """Does a TCP connection to it come about within PROBE_LIMIT_S?"""
    try:
        async with asyncio.timeout(PROBE_LIMIT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError:  # TimeoutError is one
        return False
    writer.transport.abort()
    return True


class _Answer(NamedTuple):
    """As the core hears it."""

    outcome: ArbiterOutcome
    record: ArbiterRecord | None = None
    version: str | None = None
    why: str = ""


async def _answer_of_all(arbiters: Sequence[Arbiter], question: AskArbiter, me: NodeId) -> _Answer:
    """One after the other: where one holds something else, the next ones are only read."""
    found, refused = list[Held](), _Answer(ArbiterOutcome.OK)
    for arbiter, expected in zip(arbiters, parted(question.expected, len(arbiters)), strict=True):
        write = question.write if refused.outcome is ArbiterOutcome.OK else None
        answer = await _answer(arbiter, replace(question, write=write, expected=expected))
        if answer.outcome in {ArbiterOutcome.UNANSWERED, ArbiterOutcome.REFUSED}:
            return answer
        if answer.outcome is ArbiterOutcome.CONFLICT:
            refused = answer
        found.append((answer.record, answer.version))
    return _Answer(refused.outcome, *joined(found, me), refused.why)


async def _answer(arbiter: Arbiter, question: AskArbiter) -> _Answer:
    try:
        if question.write is None:
            held = await arbiter.read(question.hierarchy)
            return _Answer(ArbiterOutcome.OK, *((_core_record(held[0]), held[1]) if held else (None, None)))
        record = Record(
            register=question.write.register,
            voted_for=question.write.candidate,
            term=question.write.term,
            nonce=secrets.token_hex(8),
            runs_ms=question.write.runs_ms,
            long=question.write.long,
            maintenance=question.write.maintenance,
            voter_list=question.write.voter_list,
        )
        expected = Version(question.expected) if question.expected is not None else None
        version = await arbiter.write(question.hierarchy, record, expected)
        return _Answer(ArbiterOutcome.OK, _core_record(record), version)
    except Conflict as conflict:
        record_there = None if conflict.record is None else _core_record(conflict.record)
        return _Answer(ArbiterOutcome.CONFLICT, record_there, conflict.version, str(conflict))
    except ArbiterUnanswered as error:
        return _Answer(ArbiterOutcome.UNANSWERED, why=str(error))
    except ArbiterRefused as error:
        return _Answer(ArbiterOutcome.REFUSED, why=str(error))


def _core_record(record: Record) -> ArbiterRecord:
    return ArbiterRecord(
        register=record.register,
        term=record.term,
        candidate=record.voted_for,
        runs_ms=record.runs_ms,
        long=record.long,
        maintenance=record.maintenance,
        voter_list=record.voter_list,
    )


def _open_arbiters(config: Config, lasts_ms: int) -> tuple[Arbiter, ...]:
    """`lasts_ms`: for how long a vote is held, of which the answers of all may take a part."""
    return tuple(
        open_arbiter(
            each,
            config.cluster.name,
            region=config.aws.region,
            dead_after_ms=lasts_ms // len(config.arbiters),
            precede=precede,
        )
        for each in config.arbiters
    )
