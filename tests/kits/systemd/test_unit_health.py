"""Tests of the verdicts on systemd units. tests/systemd/test_systemd_kit.py uses a real systemd."""

import asyncio
import random

import pytest

from recovery_kits.contract import Check
from recovery_kits.systemd.health import Degraded, RestartHistory, check_members, check_state
from recovery_kits.systemd.unit import UnitStatus, query_unit
from tests.kits.fakes import ScriptedRunner

TRUE = "{ path=/bin/true ; argv[]=/bin/true ; ignore_errors=no }"


def unit(name: str = "web.service", **properties: str) -> UnitStatus:
    """Return the state of a unit for which `systemctl show` prints the given properties."""
    run, values = ScriptedRunner(), {"LoadState": "loaded", "ActiveState": "active", **properties}
    run.respond("systemctl", response="".join(f"{key}={value}\n" for key, value in values.items()))
    return asyncio.run(query_unit(run, name))


def name_of(verdict: Check | Degraded) -> str:
    return "degraded" if isinstance(verdict, Degraded) else verdict.health.value


@pytest.mark.parametrize(
    ("counters", "expected"),
    [
        ({0: 500, 10: 500}, "ok"),  # These restarts may be months old.
        ({0: 0, 10: 1, 20: 2}, "ok"),
        ({0: 0, 10: 1, 20: 2, 30: 3}, "failed"),
        ({0: 0, 3_600: 1_000}, "failed"),
        ({0: 0, 100: 1, 200: 2, 300: 3}, "degraded"),
        ({0: 0, 10: 3, 700: 3}, "ok"),
        ({0: 0, 10: 3, 20: 0}, "ok"),
    ],
)
def test_verdict_depends_on_rate_of_restarts(counters: dict[int, int], expected: str) -> None:
    history = RestartHistory()
    verdicts = [history.observe(unit(NRestarts=str(count)), at_s) for at_s, count in counters.items()]
    assert name_of(verdicts[-1]) == expected


@pytest.mark.parametrize(
    ("wrapper", "members", "expected"),
    [
        ("db.service", ["active", "active"], "ok"),
        ("db.service", ["failed", "inactive"], "failed"),
        ("db.service", ["failed", "active"], "degraded"),
        ("db.service", ["activating"], "degraded"),
        ("db.target", ["failed"], "degraded"),
        ("db.target", [], "ok"),
    ],
)
def test_wrapper_fails_only_if_all_members_have(wrapper: str, members: list[str], expected: str) -> None:
    units = [unit(ActiveState=state) for state in members]
    verdict = check_members(unit(wrapper), [(member, check_state(member)) for member in units])
    assert name_of(verdict) == expected


def test_finished_job_does_not_degrade_its_target() -> None:
    job = unit(ActiveState="inactive", Type="oneshot")
    assert check_members(unit("jobs.target"), [(job, check_state(job))]) == Check.ok()


def test_unit_with_stop_command_is_not_a_wrapper() -> None:
    assert unit(RemainAfterExit="yes", ExecStart=TRUE).is_wrapper
    assert not unit(RemainAfterExit="yes", ExecStart=TRUE, ExecStop=TRUE.replace("true", "sync")).is_wrapper


@pytest.mark.parametrize("seed", range(20))
def test_members_are_parsed_from_plain_and_quoted_names(seed: int) -> None:
    rng = random.Random(seed)
    pieces = ("a", "-", "@", ":", "\\x2d")
    names = sorted({f"u{''.join(rng.choices(pieces, k=4))}.service" for _ in range(6)})
    wanted = sorted(rng.sample(names, rng.randint(0, len(names))))

    def listed(units: list[str]) -> str:
        return " ".join('"' + name.replace("\\", "\\\\") + '"' if "\\" in name else name for name in units)

    target = unit("all.target", ConsistsOf=listed(names), Wants=listed([*wanted, "other.service"]))
    assert (list(target.parts), list(target.members)) == (names, wanted)
