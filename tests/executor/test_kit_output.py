"""Tests that the texts of a user's own kit count as output, unless the kit separates its output."""

import pytest

from agent.core.enums import Action
from agent.core.text.output import find_output
from agent.executor.checks.check_runner import run_check
from agent.executor.kit_output import separate_finding, separate_text
from agent.executor.starts.preflight import validate_resource
from agent.i18n import in_english
from agent.readiness.findings import sort_findings
from recovery_kits.contract import Check, CommandFailed, Finding, KitError
from recovery_kits.ip.kit import IpKit
from tests.support.fake_kit import FakeKit, action_harness, forever, raising, returning
from tests.support.waiting import on_loop

PRINTED = str(CommandFailed(("shopctl",), 1, "password hunter2 is wrong"))


@pytest.fixture
def unseparated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeKit, "separates_output", False)


@pytest.mark.parametrize(
    ("action", "behave"),
    [
        (Action.CHECK, returning(Check.failed(PRINTED))),
        (Action.CHECK, returning(Check.unknown(PRINTED))),
        (Action.RESTORE, raising(KitError("t", "restore", PRINTED))),
        (Action.RESTORE, raising(ValueError(PRINTED))),
    ],
)
@pytest.mark.usefixtures("unseparated")
@on_loop
async def test_reason_of_own_kit_is_output(action: Action, behave) -> None:
    async with action_harness(behave) as harness:
        harness.start(action)
        await harness.actions.wait_until_idle()
        event = harness.finished.pop()
    assert event.output == PRINTED
    assert event.detail
    assert "hunter2" not in event.detail


@on_loop
async def test_kit_that_separates_output_keeps_its_reason() -> None:
    async with action_harness(returning(Check.failed("shopctl exited", output="hunter2"))) as harness:
        harness.start(Action.CHECK)
        await harness.actions.wait_until_idle()
        event = harness.finished.pop()
    assert (event.detail, event.output) == ("shopctl exited", "hunter2")


@pytest.mark.usefixtures("unseparated")
def test_findings_and_events_of_own_kit_are_output_unlike_those_of_built_in_kit() -> None:
    finding = separate_finding(FakeKit(forever), Finding(PRINTED, "run shopctl --token hunter3"))
    assert finding.problem == "the kit reports a problem"
    assert "hunter3" not in finding.remedy
    assert finding.output == f"{PRINTED} (run shopctl --token hunter3)"
    text = separate_text(FakeKit, PRINTED)
    assert (in_english(text), find_output(text)) == ("the kit reports a problem", PRINTED)
    assert separate_text(IpKit, "the address was added again") == "the address was added again"


@pytest.mark.usefixtures("unseparated")
@on_loop
async def test_failed_validation_of_own_kit_is_a_doubt_with_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeKit, "validate", raising(KitError("t", "validate", PRINTED)))
    (finding,) = await run_check(lambda: validate_resource(FakeKit(forever), None), 5)
    found = sort_findings([("t", finding)], [], redact=str)
    assert "hunter2" not in found.doubts[0]
    assert found.doubt_output == PRINTED
