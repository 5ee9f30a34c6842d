"""Tests that an entry of `health.causes` says each thing once, and that its advice fits the moment."""

import pytest
from msgspec.structs import replace

from agent.api.reports import Advice, ResourceOnNode, StatusReport, causes
from agent.api.reports.evidence import Evidence
from agent.api.reports.filesystem_view import FilesystemView
from agent.cli.ui.status import MAX_WORDS
from agent.health.causes.cause_text import cause_sentence, statement_text
from agent.health.verdict import advice_text
from agent.i18n import LANGUAGES
from tests.api.example_reports import hierarchy, resources, status
from tests.health.causes.test_causes import (
    CASES,
    DATABASE,
    FAILED,
    RECOVER,
    RUNNING,
    diagnosis,
    failed_everywhere,
    health_of,
    lost_standby,
    printed,
    sentences,
    waiting_start,
    with_paths,
)

INCONCLUSIVE = ResourceOnNode(state="ISU", why="it is full")
LOW = FilesystemView(
    path="/srv",
    node="db-01",
    hierarchy="groupware",
    measured_time=0,
    size_bytes=9,
    used_bytes=9,
    free_bytes=0,
    used_percent=100,
    is_exhausted=True,
    text="/srv on db-01 is low on space",
)


def advice_of(report: StatusReport, evidence: Evidence | None = None, language: str = "en") -> str:
    (entry,) = health_of(report, evidence).causes
    assert entry.advice is not None
    return advice_text(entry.advice, "db-01", language)


def with_states(states: dict[str, ResourceOnNode], *diagnoses: causes.Cause) -> StatusReport:
    return replace(status(hierarchy(tree=resources(RUNNING | states))), diagnoses=[*diagnoses])


def list_further_advice() -> list[Advice]:
    """Return the advice during a recovery, for an inconclusive check, and for a guided cluster on AWS."""
    values = {"path": "/srv", "port": "80", "unit": "db", "program": "nc", "pid": "7", "target": "shop"}
    reports = [
        with_states({DATABASE: state}, diagnosis(id_, "db-01", DATABASE, line="typo", **values))
        for state in (replace(FAILED, action="recover"), INCONCLUSIVE)
        for id_ in (*causes.FACTS, causes.LOG_LINE)
    ]
    silent = with_states({DATABASE: INCONCLUSIVE})
    paths = with_paths("failed", "failed").hierarchies[0].client_paths
    reports.append(replace(silent, hierarchies=[replace(silent.hierarchies[0], client_paths=paths)]))
    denied = CASES["denied"]
    entries = [entry for report in reports for entry in health_of(report).causes]
    entries += health_of(replace(denied.report, aws_setup_command="kage"), denied.evidence).causes
    return [entry.advice for entry in entries if entry.advice]


def test_inconclusive_check_of_a_full_filesystem_belongs_to_the_failure_that_it_has_caused() -> None:
    report = with_states(
        {DATABASE: FAILED, "fs-dir1": INCONCLUSIVE},
        diagnosis("no-inodes", path="/srv"),
        diagnosis("no-inodes", tag="fs-dir1", path="/mnt/mirror"),
    )
    assert sentences(report) == [
        "groupware is not running, because the filesystem /srv has no free inodes on db-01."
    ]
    assert "it is full" not in printed(report, Evidence())


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("fact", ["disk-full", "no-inodes", "read-only", "certificate-expired"])
def test_fact_explains_an_inconclusive_check_without_advising_a_retry(fact: str, language: str) -> None:
    report = with_states({DATABASE: INCONCLUSIVE}, diagnosis(fact, path="/srv", target="shop"))
    assert [(entry.kind, entry.state) for entry in health_of(report).causes] == [(fact, "degraded")]
    advice = advice_of(report, language=language)
    assert "db-01" in advice
    assert "kage" not in advice
    assert "{" not in advice


def test_inconclusive_check_without_a_fact_keeps_its_own_entry() -> None:
    report = with_states(
        {DATABASE: INCONCLUSIVE, "fs-dir1": ResourceOnNode(state="ISU", why="no answer")},
        diagnosis("certificate-expired", target="shop"),
    )
    expired, other = sentences(report)
    assert "the certificate of shop has expired" in expired
    assert other == "the state of fs-dir1 on db-01 is unknown: no answer."


@pytest.mark.parametrize("path", ["/srv", "/mnt/alias"])
def test_only_the_warning_about_the_full_filesystem_is_folded(path: str) -> None:
    other = replace(LOW, path="/var", hierarchy="", text="/var on db-01 is low on space")
    report = replace(failed_everywhere("disk-full", path=path), filesystems=[LOW, other])
    assert LOW.text not in printed(report, Evidence())
    assert other.text in printed(report, Evidence())
    assert LOW.text in printed(replace(lost_standby(), filesystems=[LOW]), Evidence())


def list_oversized() -> list[tuple[StatusReport, str, str]]:
    disks = [replace(LOW, path=f"/{number}", text=f"/{number} is low on space") for number in range(60)]
    lost = lost_standby()
    affected = [replace(lost.hierarchies[0], name=f"app-{number}") for number in range(250)]
    others = [replace(hierarchy(), name=f"app-{number}") for number in range(60)]
    typo = failed_everywhere("log-line", line="typo")
    return [
        (failed_everywhere("log-line", line="typo" + " word" * 300), "typo", RECOVER),
        (replace(typo, filesystems=disks), "typo", RECOVER),
        (replace(typo, hierarchies=[*typo.hierarchies, *others]), "typo", RECOVER),
        (replace(lost, hierarchies=affected), "db-02 stopped responding", "Check db-02"),
    ]


@pytest.mark.parametrize(("report", "cause", "advice"), list_oversized())
def test_status_with_one_fault_never_exceeds_its_limit(report: StatusReport, cause: str, advice: str) -> None:
    text = printed(report, Evidence())
    first, second, *_ = text.splitlines()
    assert len(text.split()) <= MAX_WORDS
    assert cause in first
    assert advice in second


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("id_", [*causes.FACTS, causes.LOG_LINE])
def test_advice_says_that_the_cluster_is_still_retrying(id_: str, language: str) -> None:
    found = diagnosis(id_, path="/srv", port="80", unit="db", program="nc", pid="7", target="shop", line="x")
    note = {"en": "A restart is in progress", "ja": "再起動中"}[language]
    recovering = advice_of(with_states({DATABASE: replace(FAILED, action="recover")}, found), None, language)
    assert note in recovering
    assert recovering.endswith(RECOVER)
    assert note not in advice_of(with_states({DATABASE: FAILED}, found), None, language)


def test_advice_does_not_doubt_that_a_service_listens_where_it_answers() -> None:
    assert "listens" not in advice_of(CASES["firewall"].report)


def test_answer_of_a_check_adds_no_colon() -> None:
    found = replace(diagnosis("check-answer", answer="http://web:80/: the status is 404"), is_waiting=True)
    (entry,) = health_of(replace(waiting_start(), diagnoses=[found])).causes
    assert cause_sentence(entry).endswith(
        "db-01: its health check of http://web:80/ fails (the status is 404)."
    )


def test_consequence_names_a_resource_as_its_cause_does() -> None:
    report = failed_everywhere("log-line", line="typo")
    (view,) = report.hierarchies
    tree = [replace(item, label="db.service") if item.tag == DATABASE else item for item in view.resources]
    (entry,) = health_of(replace(report, hierarchies=[replace(view, resources=tree)])).causes
    assert "db.service has failed on every node" in statement_text(entry.consequences[0])


def test_every_status_has_the_line_with_the_health_state() -> None:
    assert "Health: degraded" in printed(lost_standby(), Evidence())
    assert "Health: healthy" in printed(status(), Evidence())


def test_denial_is_answered_with_a_complete_command() -> None:
    case = CASES["denied"]
    command = "kage aws setup shop --nodes 10.0.3.4,10.0.6.4"
    assert advice_of(replace(case.report, aws_setup_command=command), case.evidence).endswith(f": {command}")
    assert advice_of(case.report, case.evidence).endswith(": kage iam-policy --with-doctor")
