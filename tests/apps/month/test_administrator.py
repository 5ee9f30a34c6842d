"""Tests the verdicts on changes against hosts in memory, and how remedies are read."""

import pytest

from tests.apps.hierarchy import problems
from tests.apps.month import administrator
from tests.apps.month.changes import CHANGES, NGINX, REDIS, Change, Subject, choose_changes
from tests.apps.month.remedies import Step, read_remedies
from tests.apps.report import Report
from tests.apps.site import OWNER, STANDBY, TWIN, TWIN_ADDRESS, VIP, Result
from tests.apps.twin.sides import Service

SUBJECT = Subject(workload=REDIS.workload, probe="probe", changes={"edit": Change("edit")})
COPY = "kage ready app --copy"


class FakeCluster:
    """A hierarchy and its hosts. `kage ready` prints `finding` while the nodes differ."""

    def __init__(self, report, finding, *, copies):
        self.site = self
        self.report = report
        self.service = Service("app", SUBJECT.workload, VIP)
        self._finding = finding
        self._copies = copies
        self._owner = OWNER
        self._edited = set()

    def run(self, node, script, _timeout_s=0):
        if script.endswith("; probe"):
            return Result(0, str((TWIN if TWIN_ADDRESS in script else self._owner) in self._edited))
        if script.endswith("; edit"):
            self._edited |= {node, STANDBY} if self._copies and node == OWNER else {node}
        if script.startswith(COPY):
            self._edited.add(STANDBY)
        if script.startswith("kage switchover"):
            self._owner = STANDBY
        return Result(0, "")

    require = run

    def ready(self):
        return Result(0, "") if STANDBY in self._edited else self._finding

    def address_holder(self, _address):
        return self._owner

    def force_to(self, node):
        self._owner = node

    def note(self, *words):
        print(*words)

    require_service = expect_ready = note


@pytest.mark.parametrize(
    ("finding", "copies", "verdict"),
    [
        (Result(0, ""), True, "followed"),
        (Result(1, f"    remedy: run `{COPY}`"), False, "reported"),
        (Result(1, "    remedy: deploy the same code on the standby"), False, "reported"),
        (Result(0, f"    note: the file differs; run `{COPY}`"), False, "missed"),
        (Result(1, "    remedy: run `kage check`"), False, "missed"),
        (Result(1, "    remedy: think about it"), False, "missed"),
    ],
)
def test_change_passes_only_if_it_follows_or_its_remedy_works(
    finding, copies, verdict, tmp_path, monkeypatch
):
    monkeypatch.setattr(administrator, "CACHE_EXPIRY_S", 0)
    monkeypatch.setattr(administrator, "eventually", lambda condition, *_: condition() or condition())
    report = Report("app", tmp_path / "report.json", print)
    cluster = FakeCluster(report, finding, copies=copies)
    administrator.Administrator(cluster, SUBJECT, "", follows=False).run([("edit", 2)])
    assert [outcome.verdict for outcome in report.outcomes] == [verdict]
    assert report.passed == (verdict != "missed")
    assert verdict in (tmp_path / "report.json").read_text()


@pytest.mark.parametrize(
    ("remedy", "step"),
    [
        (f"run `{COPY} /etc/a`, or `{COPY} --back`", Step(OWNER, f"{COPY} /etc/a --yes")),
        ("see `kage ready app --diff`, then use --copy or --accept", Step(OWNER, f"{COPY} --yes")),
        (f"on {OWNER}, run `usermod --unlock bob`", Step(OWNER, "usermod --unlock bob")),
        (f"run `usermod --lock bob`, or undo it on {OWNER}", Step(STANDBY, "usermod --lock bob")),
        ("useradd --uid 2000 bob", Step(STANDBY, "useradd --uid 2000 bob")),
    ],
)
def test_remedy_gives_its_first_command_and_the_node_for_it(remedy, step):
    assert read_remedies([f"remedy: {remedy}"] * 2, OWNER, STANDBY) == [step]


def test_notes_and_the_output_of_a_successful_command_are_no_problems():
    output = (
        "app\n  db-02  not ready\n    has never served clients\n    uses: /a differs\n    note: /b differs"
    )
    assert problems(Result(1, output)) == ["uses: /a differs"]
    assert problems(Result(0, output)) == []


def test_selection_of_changes_keeps_their_seeded_order_and_numbers():
    month = choose_changes(NGINX, "1", CHANGES)
    assert month != choose_changes(NGINX, "2", CHANGES)
    assert choose_changes(NGINX, "1", [name for name, _ in month[:0:-1]]) == month[1:]


def test_check_that_has_timed_out_is_repeated_to_get_its_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(administrator, "CACHE_EXPIRY_S", 0)
    monkeypatch.setattr(administrator, "eventually", lambda condition, *_: condition() or condition())
    report = Report("app", tmp_path / "report.json", print)
    cluster = FakeCluster(report, Result(1, f"    remedy: run `{COPY}`"), copies=False)
    results = [Result(1, f"  {STANDBY}  unknown\n    the readiness check did not finish")]
    ready = cluster.ready
    monkeypatch.setattr(cluster, "ready", lambda: results.pop() if results else ready())
    administrator.Administrator(cluster, SUBJECT, "", follows=False).run([("edit", 2)])
    assert [outcome.verdict for outcome in report.outcomes] == ["reported"]
