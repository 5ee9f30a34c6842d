"""Separates a kit's own words from the output that it quotes, as `agent.core.text.output` requires.

Invariant: every text of a kit counts as output, unless the kit is built in or declares `separates_output`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from agent.core.text.output import join_output, separate_output, with_output
from agent.core.text.phrases import Text
from agent.system.log import mark_output
from recovery_kits.contract import Check, Finding, Kit, KitError

UNSEPARATED_REMEDY = "follow the advice that the kit gives with the problem"


def _separates_output(kind: type[Kit[Any]]) -> bool:
    return kind.separates_output or kind.__module__.startswith("recovery_kits.")


def separate_kit_output(kind: type[Kit[Any]], reason: str, output: str = "") -> tuple[str, str]:
    """Return the reason and the output of a result of the kit class `kind`."""
    if _separates_output(kind):
        return reason, output
    return separate_output(join_output(reason, output), None)


def separate_check(kit: Kit[Any], check: Check) -> Check:
    """Return the result of a kit's check without output in its reason."""
    why, output = separate_kit_output(type(kit), str(check.why), check.output)
    return replace(check, why=why, output=output)


def separate_finding(kit: Kit[Any], finding: Finding) -> Finding:
    """Return a kit's finding without output in its problem or its remedy."""
    if _separates_output(type(kit)):
        return finding
    problem, output = separate_kit_output(type(kit), finding.problem, finding.output)
    if not finding.remedy:
        return replace(finding, problem=problem, output=output)
    return replace(finding, problem=problem, remedy=UNSEPARATED_REMEDY, output=f"{output} ({finding.remedy})")


def separate_error(kit: Kit[Any], error: BaseException) -> tuple[str, str]:
    """Return the reason and the output of an exception that a kit has raised."""
    if isinstance(error, KitError):
        return separate_kit_output(type(kit), str(error.reason), error.output)
    return type(error).__name__, str(error)


@contextmanager
def separating_errors(kit: Kit[Any]) -> Iterator[None]:
    """Move the output out of the reason of a `KitError` that the block raises."""
    try:
        yield
    except KitError as error:
        error.reason, error.output = separate_error(kit, error)
        raise


def describe_for_log(error: BaseException) -> str:
    """Return the type of a kit's exception, and its message as output."""
    return mark_output(type(error).__name__, str(error))


def separate_text(kind: type[Kit[Any]], text: Text) -> Text:
    """Return the text of an event or a condition of the kit class `kind`, with any output attached."""
    return with_output(*separate_kit_output(kind, text)) if isinstance(text, str) else text
