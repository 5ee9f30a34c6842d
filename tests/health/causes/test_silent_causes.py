"""Tests that a missing answer is blamed on neither the network nor the check if a better cause is known."""

import pytest
from msgspec.structs import replace

from agent.api.reports import ResourceOnNode, StatusReport
from agent.api.reports.causes import Cause
from agent.api.reports.evidence import Evidence
from agent.health.health import with_health
from agent.health.incidents.explanations import Explainer
from agent.health.incidents.observations import observe
from agent.health.verdict import advice_text
from agent.i18n import LANGUAGES
from agent.notify.incident import Subject, Topic
from tests.api.example_reports import resources
from tests.health.causes.test_cause_wording import advice_of, with_states
from tests.health.causes.test_causes import (
    DATABASE,
    RUNNING,
    diagnosis,
    failed_everywhere,
    health_of,
    printed,
    sentences,
    with_paths,
)

SILENT = ResourceOnNode(state="ISU", why="its check has timed out")
OPEN_FILES = diagnosis("log-line", line="Too many open files")


def unreachable(*diagnoses: Cause, tag: str = DATABASE, owner: str = "failed") -> StatusReport:
    """Return a status in which the check of `tag` is inconclusive, and the database's address fails."""
    report = with_paths(owner, "failed")
    view = replace(report.hierarchies[0], resources=resources(RUNNING | {tag: SILENT}))
    return replace(report, hierarchies=[view], diagnoses=[*diagnoses])


@pytest.mark.parametrize(
    ("diagnoses", "expected"),
    [
        ([], "its own health check does not pass either"),
        ([OPEN_FILES], 'does not answer on db-01, and reports "Too many open files"'),
        ([diagnosis("disk-full", path="/srv")], "the filesystem /srv is full"),
    ],
)
@pytest.mark.parametrize("owner", ["failed", "ok"])  # The owner's own probe may be older than the fault.
def test_silent_application_is_one_entry_without_firewall(
    diagnoses: list[Cause], expected: str, owner: str
) -> None:
    report = unreachable(*diagnoses, owner=owner)
    (sentence,) = sentences(report)
    assert sentence.startswith("clients cannot reach groupware")
    assert ("because" in sentence) == ("is full" in expected)
    assert expected in sentence
    assert "firewall" not in printed(report, Evidence(), details=True)
    assert all("{" not in advice_of(report, language=language) for language in LANGUAGES)


@pytest.mark.parametrize(
    "report",
    [
        unreachable(tag="fs-dir1"),
        unreachable(tag="fs-dir1", owner="ok"),
        unreachable(diagnosis("certificate-expired", target="shop")),
    ],
)
def test_firewall_is_named_despite_unrelated_inconclusive_check(report: StatusReport) -> None:
    assert "firewall" in advice_text(health_of(report).causes[0].advice, "db-01")
    assert len(health_of(report).causes) == 2


def test_running_application_that_fails_its_clients_shows_its_errors() -> None:
    found = replace(diagnosis("check-answer", answer="500"), lines=["no such column"])
    assert [entry.output for entry in health_of(unreachable(found)).causes] == found.lines
    assert [entry.output for entry in health_of(with_states({DATABASE: SILENT}, found)).causes] == found.lines


def test_page_about_client_path_has_the_evidence_as_its_output() -> None:
    found = replace(OPEN_FILES, reason="it is silent", lines=["Too many open files"])
    report = with_health(unreachable(found.conceal()), Evidence())
    seen = observe(report, Evidence())
    subject = Subject("groupware", Topic.OUTAGE)
    assert Explainer(report, subject).find_output(seen[subject].why) == "Too many open files"


def test_error_is_quoted_before_client_path_fails() -> None:
    report = with_states({DATABASE: SILENT}, OPEN_FILES)
    assert sentences(report) == [f'{DATABASE} does not answer on db-01, and reports "Too many open files".']


def test_failed_start_leads_and_advice_names_every_failed_node() -> None:
    report = failed_everywhere("check-answer", answer="Connection refused")
    masked = replace(diagnosis("observed", "db-02", why="it is masked"), is_failed_start=True)
    report = replace(report, diagnoses=[report.diagnoses[0], masked])
    assert sentences(report)[0].endswith("failed on db-02: it is masked.")
    assert advice_of(report).startswith("Find and fix the cause on db-01 and db-02")


def test_details_do_not_guess_beneath_named_cause() -> None:
    text = printed(failed_everywhere("log-line", line="typo"), Evidence(), details=True)
    assert "remote database" not in text
    assert f"kage recover {DATABASE}" in text
