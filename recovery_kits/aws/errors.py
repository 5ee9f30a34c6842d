"""What an error of AWS means to a kit: the same to each of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from agent.aws import AwsError, AwsFault
from agent.core.enums import Health
from recovery_kits.contract import Check, Finding, Kit, KitError


def failure(kit: Kit[Any], action: str, error: AwsError) -> KitError:
    """What the action raises: Unanswered where nobody can tell."""
    return (kit.unanswered if error.unanswered else kit.error)(action, str(error))


def check(error: AwsError) -> Check:
    """What `quick_check` returns: only that a thing isn't there is certain; a refusal to tell is not."""
    return (Check.failed if error.kind is AwsFault.NOT_FOUND else Check.unknown)(str(error))


def worst(checks: Iterable[Check]) -> Check:
    """Several things' checks as one: FAILED if one is, else UNKNOWN if one is."""
    wrong = [each for each in checks if each.health is not Health.OK]
    counts = [each for each in wrong if each.health is Health.FAILED] or wrong
    if not counts:
        return Check.ok()
    again = any(each.say_again for each in counts)
    return Check(counts[0].health, "; ".join(each.why for each in counts), say_again=again)


def finding(error: AwsError, keys: str) -> Finding:
    """What `validate` finds; `keys` name what AWS was asked about."""
    otherwise = "try again when AWS answers" if error.unanswered else f"correct {keys}"
    return Finding(str(error), error.step or otherwise, certain=not error.unanswered)
