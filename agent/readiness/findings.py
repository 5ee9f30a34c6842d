"""Gives each finding of a readiness check its row in the table of checks, and sorts problems from notes."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from agent.api.reports.readiness_checks import CHECKS, KIT_CODES, SETTINGS_DIFFER, CheckId
from agent.core.text.phrases import map_values
from agent.executor.checks.check_runner import without_repeats
from agent.readiness.records import Shortfall
from recovery_kits.contract import Finding

HAZARD_SEARCH = "search for hazards"  # the subject of the doubt about such a search that has failed


@dataclass
class SortedFindings:
    """The findings about one standby and one hierarchy, by their effect."""

    problems: list[Shortfall] = field(default_factory=list)
    notes: list[Shortfall] = field(default_factory=list)  # The prominent ones come first.
    doubts: list[str] = field(default_factory=list)
    doubt_output: str = ""  # The output that explains the first of the doubts that has any.
    is_compared: bool = True  # False if a doubt concerns the standby's ability to start the service.


def identify_kit_finding(finding: Finding) -> CheckId:
    """Return the check to which a finding of `Kit.validate` belongs."""
    if finding.unreachable:
        return CheckId.AWS_ACCESS if finding.access else CheckId.CANNOT_START
    return KIT_CODES.get(finding.code, CheckId.AWS_ACCESS if finding.access else CheckId.RESOURCE)


def to_shortfall(about: str, finding: Finding, check: CheckId, redact: Callable[[str], str]) -> Shortfall:
    """Return the form of a finding that agents store and exchange."""
    effect = CHECKS[check].effect
    code = finding.code
    if code == check and code not in KIT_CODES:
        code = SETTINGS_DIFFER if effect.is_problem and not effect.prevents_return else ""
    phrase = map_values(finding.phrase, redact)
    output = redact(finding.output)
    return Shortfall(
        about, redact(finding.problem), redact(finding.remedy), phrase, code, check.value, output
    )


def sort_findings(
    validated: Iterable[tuple[str, Finding]],
    others: Iterable[tuple[str, Finding]],
    *,
    redact: Callable[[str], str],
) -> SortedFindings:
    """Sort the findings of the kits' validation, and the agent's own, which may have an ID as their code."""
    of_kits = list(validated)
    result = SortedFindings()
    found = [*of_kits, *others]
    # A note about a file must not hide a problem with it.
    unique = without_repeats(
        (about, finding if CHECKS[_identify(finding)].effect.is_problem else replace(finding, path=""))
        for about, finding in found
    )
    for about, finding in unique:
        if not (finding.certain or finding.access or finding.note):
            result.doubts.append(redact(describe_with_remedy(about, finding.problem, finding.remedy)))
            result.doubt_output = result.doubt_output or redact(finding.output)
            result.is_compared &= about == HAZARD_SEARCH
            continue
        check = identify_kit_finding(finding) if (about, finding) in of_kits else _identify(finding)
        shortfall = to_shortfall(about, finding, check, redact)
        (result.problems if CHECKS[check].effect.is_problem else result.notes).append(shortfall)
    result.notes.sort(key=lambda note: (not _is_prominent(note), note.problem))
    return result


def describe_with_remedy(about: str, problem: str, remedy: str) -> str:
    """Return a finding as one line."""
    text = f"{about}: {problem}" if about else problem
    return f"{text} ({remedy})" if remedy else text


def _identify(finding: Finding) -> CheckId:
    if finding.code in CHECKS and not (finding.note and CHECKS[CheckId(finding.code)].effect.is_problem):
        return CheckId(finding.code)
    return CheckId.NOTE if finding.note else CheckId.REQUIREMENT


def _is_prominent(note: Shortfall) -> bool:
    return CHECKS[CheckId(note.check)].effect.is_prominent
