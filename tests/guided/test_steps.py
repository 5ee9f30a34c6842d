"""Tests for the plan that the guided subcommands show, confirm and apply."""

import errno
import io
import json
import sys
from argparse import Namespace
from functools import partial

import pytest

from agent.guided.steps import Outcome, Step, StepError, run_plan


def options(**given: bool) -> Namespace:
    return Namespace(**{"dry_run": False, "yes": False, "json": False, **given})


def plan(applied: list[str]) -> list[Step]:
    return [Step(name, partial(applied.append, name), done=name == "old") for name in ("old", "one", "two")]


def test_confirmed_plan_applies_only_pending_steps_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("Y\n"))
    assert run_plan("Plan:", plan(applied := list[str]()), options()) is Outcome.APPLIED
    assert applied == ["one", "two"]


@pytest.mark.parametrize(("typed", "code"), [("\n", 1), ("no\n", 1), ("", 2)])
def test_unconfirmed_plan_applies_nothing(typed: str, code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    with pytest.raises(StepError, match="nothing was changed") as raised:
        run_plan("Plan:", plan(applied := list[str]()), options())
    assert (raised.value.code, applied) == (code, [])


def test_dry_run_overrides_yes_and_prints_json(capsys: pytest.CaptureFixture[str]) -> None:
    outcome = run_plan("Plan:", plan(applied := list[str]()), options(dry_run=True, yes=True, json=True))
    assert (outcome, applied) == (Outcome.DRY_RUN, [])
    assert [step["done"] for step in json.loads(capsys.readouterr().out)["steps"]] == [True, False, False]


def test_failed_step_is_named_and_stops_the_plan() -> None:
    def fail() -> None:
        raise OSError(errno.ENOSPC, "No space left on device", "/etc/file")

    with pytest.raises(StepError, match=r"^key: /etc/file: No space left on device$"):
        run_plan("Plan:", [Step("key", fail), *plan(applied := list[str]())], options(yes=True))
    assert applied == []


def test_interrupted_step_is_named_with_the_way_to_continue() -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with pytest.raises(StepError, match=r"^key: interrupted$") as raised:
        run_plan("Plan:", [Step("key", interrupt), *plan(applied := list[str]())], options(yes=True))
    assert (raised.value.code, applied) == (130, [])
    assert "same command again" in raised.value.hint
