"""Tests that findings have the effects of their rows in the table of checks."""

import asyncio
from pathlib import Path

import pytest

from agent.api.reports.readiness_checks import CHECKS, Alarm, CheckId, Move, effect_of, identify
from agent.readiness.checker import _expiring_certificates
from agent.readiness.comparison.needs import Fingerprint, OwnerNeeds
from agent.readiness.findings import sort_findings
from agent.readiness.records import Shortfall
from recovery_kits.contract import Finding
from tests.readiness.test_readiness import certificate, only_requested_checks, pair  # noqa: F401
from tests.support.waiting import on_loop


def sort(*findings: Finding, of_kit: bool = False):
    found = [("web", finding) for finding in findings]
    return sort_findings(*((found, ()) if of_kit else ((), found)), redact=str)


def test_every_check_has_a_consistent_row() -> None:
    assert list(CHECKS) == list(CheckId)
    for check, row in CHECKS.items():
        effect = row.effect
        assert effect.is_problem == (effect.move is not Move.NONE), check
        assert effect.is_problem or not (effect.lowers_rank or effect.prevents_return), check
        assert effect.lowers_rank or effect.alarm is not Alarm.NOT_READY, check


@pytest.mark.parametrize("check", [CheckId.CODE_DIFFERS, CheckId.ACCOUNT_DIFFERS])
def test_differing_code_or_account_is_a_problem(check: CheckId) -> None:
    findings = Finding("another package", "", note=True), Finding("differs", "repair it", code=check)
    assert [found.check for found in sort(*findings).problems] == [check]


@pytest.mark.parametrize(
    ("check", "code"),
    [
        (CheckId.CHANGED_ON_OWNER, "settings-differ"),
        (CheckId.CONFLICT, "settings-differ"),
        (CheckId.DATA_STAYS_BEHIND, "settings-differ"),
        (CheckId.NEEDED_FILE, ""),
    ],
)
def test_problem_has_the_code_by_which_0_5_0_permits_a_return(check: CheckId, code: str) -> None:
    (problem,) = sort(Finding("differs", "", code=check)).problems
    assert (problem.check, problem.code) == (check, code)


@pytest.mark.parametrize(
    ("code", "check"), [("masked", "cannot-start"), ("cannot-start", "cannot-start"), ("lease", "resource")]
)
def test_finding_of_a_kit_keeps_its_code(code: str, check: str) -> None:
    (problem,) = sort(Finding("fails", "", code=code), of_kit=True).problems
    assert (problem.check, problem.code) == (check, code)


@pytest.mark.parametrize(
    ("problem", "check"),
    [
        (Shortfall("web", "", "", code="settings-differ"), CheckId.SETTINGS_DIFFER),
        (Shortfall("trial", "", ""), CheckId.TRIAL),
        (Shortfall("lease", "", ""), CheckId.LEASE),
        (Shortfall("b", "", ""), CheckId.INELIGIBLE),
        (Shortfall("web", "", ""), CheckId.REQUIREMENT),
        (Shortfall("web", "", "", check="of-a-later-release"), CheckId.REQUIREMENT),
    ],
)
def test_problem_of_another_release_is_identified(problem: Shortfall, check: CheckId) -> None:
    assert identify(problem, "b") is check
    assert effect_of(problem, "b").is_problem


def test_certificate_that_also_expires_on_the_owner_is_no_problem(tmp_path: Path) -> None:
    path = tmp_path / "app.pem"
    certificate(path, 6)
    shared = OwnerNeeds([Fingerprint("compare", "file", str(path), "valid until 2030-01-01")], {}, 0)
    assert not sort(*_expiring_certificates([path], shared)).problems
    assert sort(*_expiring_certificates([path], OwnerNeeds([], {}, 0))).problems


@pytest.mark.parametrize(
    ("check", "postpones"), [(CheckId.NEEDED_FILE, True), (CheckId.SETTINGS_DIFFER, False)]
)
@on_loop
async def test_scheduled_check_records_a_problem_with_its_effects(tmp_path, check, postpones) -> None:
    async def find(*_arguments, **_options):
        await asyncio.sleep(0)
        return [("db", Finding("it is broken", "", code=check))]

    async with pair(tmp_path) as (_, standby):
        readiness = standby.readiness
        (name,) = standby.node.context.machines
        readiness.essentials.check = find
        for _ in range(2):
            await readiness._check_and_record([name], is_requested=False)
        assert "it is broken" in readiness.known.problems_of(standby.me, name)
        assert ("it is broken" in await standby.move_targets._find_start_problems(name)) == postpones


@on_loop
async def test_request_gets_no_result_of_a_check_that_began_before_it(tmp_path) -> None:
    faults, has_read, may_end = [], asyncio.Event(), asyncio.Event()

    async def find(*_arguments, **_options):
        found = list(faults)
        has_read.set()
        await may_end.wait()
        return found

    async with pair(tmp_path) as (_, standby):
        standby.readiness.essentials.check = find
        first = asyncio.create_task(standby.readiness.check())
        await has_read.wait()
        faults.append(("db", Finding("it is broken", "")))
        second = asyncio.create_task(standby.readiness.check())
        may_end.set()
        _, (result,) = await asyncio.gather(first, second)
        assert "it is broken" in [found.problem for found in result.shortfalls]
