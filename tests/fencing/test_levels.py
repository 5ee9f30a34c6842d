"""Tests of fencing levels: they are tried in order, with bounded retries, until one confirms the fencing."""

import asyncio

import pytest

from agent.core.ids import NodeId
from agent.fencing import levels
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError
from agent.fencing.levels import Fenced, Level, Levels, NotFencedError

NODE = NodeId("db-02")
REFUSED = FenceFailedError("refused", "permit it")
UNCONFIRMED = FenceUnconfirmedError("nobody answered")


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "RETRY_DELAY_S", 0)


class ScriptedFence:
    """A fake fence device that returns or raises one of the given results per call."""

    def __init__(self, *results: str | Exception) -> None:
        self.results = list(results)

    async def fence(self, node: NodeId) -> str:
        """Return the next result, or raise it if it is an exception."""
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result


def level(name: str, *results: str | Exception, tries: int = 2) -> tuple[Level, ScriptedFence]:
    fence = ScriptedFence(*results)
    return Level(name=name, fence=fence, tries=tries), fence


def test_first_successful_level_skips_remaining_levels(runner: asyncio.Runner) -> None:
    (first, _), (second, unused) = level("ipmi", "it is off"), level("ec2", "it is stopped")
    fenced = runner.run(Levels([first, second]).fence(NODE))
    assert fenced == Fenced(NODE, "ipmi", "it is off")
    assert str(fenced) == "db-02 was fenced by ipmi: it is off"
    assert unused.results == ["it is stopped"]


def test_unconfirmed_level_is_retried(runner: asyncio.Runner) -> None:
    first, _ = level("ipmi", UNCONFIRMED, UNCONFIRMED, "it is off", tries=3)
    assert runner.run(Levels([first]).fence(NODE)).evidence == "it is off"


def test_permanent_failure_moves_to_next_level_without_retry(runner: asyncio.Runner) -> None:
    (first, fence), (second, _) = level("ipmi", REFUSED, "late"), level("ec2", "it is stopped")
    assert runner.run(Levels([first, second]).fence(NODE)).level == "ec2"
    assert fence.results == ["late"]


def test_error_lists_every_level_after_retries_are_exhausted(runner: asyncio.Runner) -> None:
    (first, _), (second, fence) = (
        level("ipmi", REFUSED),
        level("ec2", UNCONFIRMED, UNCONFIRMED, "a third try"),
    )
    with pytest.raises(NotFencedError) as caught:
        runner.run(Levels([first, second]).fence(NODE))
    assert str(caught.value) == "could not fence db-02: ipmi: refused (permit it); ec2: nobody answered"
    assert caught.value.failures == (("ipmi", "refused (permit it)"), ("ec2", "nobody answered"))
    assert fence.results == ["a third try"]


def test_fence_without_levels_reports_missing_configuration(runner: asyncio.Runner) -> None:
    assert not Levels([])
    assert Levels([level("ipmi")[0]])
    with pytest.raises(NotFencedError, match="no fencing is configured"):
        runner.run(Levels([]).fence(NODE))
