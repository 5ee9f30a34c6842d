"""Tests of reading and conditionally writing the arbiter's vote record when no request fails."""

import asyncio
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

import pytest

from agent.arbiters.contract import Arbiter, ArbiterRefusedError, Version, WriteConflictError
from agent.arbiters.documents import encode
from agent.core.ids import HierarchyId
from agent.core.messages import Register
from tests.arbiters.benches import Bench
from tests.arbiters.records import HIERARCHY, NODE_A, NODE_B, record

pytestmark = pytest.mark.slow

ROUNDS, WRITERS = 25, 4
FOREIGN_REGISTER = Register(hierarchy=HierarchyId("other"))


@pytest.fixture
def eager_threads() -> Iterator[None]:
    """Make the interpreter switch threads a thousand times more often than usual, to provoke races."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(5e-6)
    yield
    sys.setswitchinterval(before)


def test_first_write_is_read_back_by_all_nodes(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        one, other = await bench.arbiter(0), await bench.arbiter(1)
        assert await one.read(HIERARCHY) is None
        written = record(NODE_A)
        version = await one.write(HIERARCHY, written, None)
        assert await one.read(HIERARCHY) == (written, version)
        assert await other.read(HIERARCHY) == (written, version)

    runner.run(scene())


def test_vote_can_be_released_and_granted_to_another_node(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiter = await bench.arbiter()
        version = await arbiter.write(HIERARCHY, record(NODE_A, term=1), None)
        version = await arbiter.write(HIERARCHY, record(None, term=1), version)
        taken = record(NODE_B, term=2)
        version = await arbiter.write(HIERARCHY, taken, version)
        assert await arbiter.read(HIERARCHY) == (taken, version)

    runner.run(scene())


def test_renewal_changes_version_and_invalidates_older_versions(runner: asyncio.Runner, bench: Bench) -> None:
    """The new version shows other nodes that the vote is in use, and makes a write based on an older read
    fail.
    """

    async def scene() -> None:
        arbiter, vote = await bench.arbiter(), record(NODE_A)
        versions = [await arbiter.write(HIERARCHY, vote, None)]
        for _ in range(3):
            vote = replace(vote, nonce=record().nonce)
            versions.append(await arbiter.write(HIERARCHY, vote, versions[-1]))
        assert len(set(versions)) == len(versions)
        for stale in versions[:-1]:
            with pytest.raises(WriteConflictError):
                await arbiter.write(HIERARCHY, record(NODE_B, term=2), stale)
        assert await arbiter.read(HIERARCHY) == (vote, versions[-1])

    runner.run(scene())


async def race(arbiters: Sequence[Arbiter], hierarchy: HierarchyId, expected: Version | None) -> Version:
    """Write concurrently from all `arbiters`, assert that exactly one write succeeds, and return its
    version.
    """
    votes = [record(NODE_A, hierarchy=hierarchy) for _ in arbiters]
    writes = [arbiter.write(hierarchy, vote, expected) for arbiter, vote in zip(arbiters, votes, strict=True)]
    outcomes = await asyncio.gather(*writes, return_exceptions=True)
    won = [number for number, each in enumerate(outcomes) if isinstance(each, str)]
    assert len(won) == 1, outcomes
    winner = votes[won[0]], Version(str(outcomes[won[0]]))
    for lost in set(range(len(votes))) - set(won):
        told = outcomes[lost]
        assert isinstance(told, WriteConflictError), told
        assert (told.record, told.version) == winner
    assert await arbiters[0].read(hierarchy) == winner
    return winner[1]


@pytest.mark.usefixtures("eager_threads")
def test_concurrent_creates_have_exactly_one_winner(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiters = [await bench.arbiter(node) for node in range(WRITERS)]
        for number in range(ROUNDS):
            await race(arbiters, HierarchyId(f"app-{number}"), None)

    runner.run(scene())


@pytest.mark.usefixtures("eager_threads")
def test_concurrent_updates_have_exactly_one_winner(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiters, version = [await bench.arbiter(node) for node in range(WRITERS)], None
        for _ in range(ROUNDS):
            version = await race(arbiters, HIERARCHY, version)

    runner.run(scene())


def test_conflict_reports_stored_record_and_leaves_it_unchanged(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        one, other = await bench.arbiter(0), await bench.arbiter(1)
        held = record(NODE_A)
        version = await one.write(HIERARCHY, held, None)
        for expected in (None, Version("an-old-version")):
            with pytest.raises(WriteConflictError, match="term 1 with a vote for db-01") as caught:
                await other.write(HIERARCHY, record(NODE_B, term=2), expected)
            assert (caught.value.record, caught.value.version) == (held, version)
        assert await one.read(HIERARCHY) == (held, version)

    runner.run(scene())


def test_update_of_deleted_record_is_conflict(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiter = await bench.arbiter()
        version = await arbiter.write(HIERARCHY, record(), None)
        bench.put_directly(HIERARCHY, None)
        with pytest.raises(WriteConflictError, match="no record") as caught:
            await arbiter.write(HIERARCHY, record(), version)
        assert (caught.value.record, caught.value.version) == (None, None)
        await arbiter.write(HIERARCHY, record(), None)

    runner.run(scene())


def test_each_hierarchy_has_separate_vote_record(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiter, second = await bench.arbiter(), HierarchyId("reports")
        votes = [record(NODE_A), record(NODE_B, hierarchy=second)]
        version = await arbiter.write(HIERARCHY, votes[0], None)
        await arbiter.write(second, votes[1], None)
        assert await arbiter.read(HIERARCHY) == (votes[0], version)

    runner.run(scene())


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "is corrupt"),
        (b"owner = db-01", "is corrupt"),
        (b"[1, 2]", "is corrupt"),
        (b'{"kagemusha": 1}', "is corrupt"),
        (encode(record())[:-9], "is corrupt"),
        (encode(record()).replace(b'"term":1', b'"term":"1"'), "is corrupt"),
        (b'{"a": ' + b"[" * 9_000 + b"]" * 9_000 + b', "kagemusha": 1}', "is corrupt"),
        (b'{"kagemusha": 3, "votes": []}', "format 3"),
        (encode(replace(record(), register=FOREIGN_REGISTER)), "hierarchy, other"),
    ],
    ids=["empty", "no-json", "list", "no-record", "cut", "wrong-type", "deep", "newer", "foreign"],
)
def test_unreadable_record_is_rejected_and_never_overwritten(
    runner: asyncio.Runner, bench: Bench, content: bytes, says: str
) -> None:
    async def scene() -> None:
        arbiter = await bench.arbiter()
        bench.put_directly(HIERARCHY, content)
        attempts = [arbiter.read(HIERARCHY)] + [
            arbiter.write(HIERARCHY, record(), expected) for expected in (None, Version("an-old-version"))
        ]
        for attempt in attempts:
            with pytest.raises(ArbiterRefusedError, match=says) as caught:
                await attempt
            assert "app" in caught.value.text
            assert "delete the arbiter's record" in caught.value.remedy
        assert bench.stored(HIERARCHY) == content

    runner.run(scene())


def test_read_and_successful_write_each_take_one_request(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiter = await bench.arbiter()
        assert list(bench.calls()) == []  # Warming up the client sends no request.
        await arbiter.read(HIERARCHY)
        version = await arbiter.write(HIERARCHY, record(), None)
        await arbiter.write(HIERARCHY, record(), version)
        assert list(bench.calls()) == ["read", "write", "write"]
        with pytest.raises(WriteConflictError):
            await arbiter.write(HIERARCHY, record(), version)
        assert list(bench.calls())[3:] == ["write", "read"]

    runner.run(scene())
