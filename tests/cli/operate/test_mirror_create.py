"""Tests for `kage mirror create`, which trusts the first replica only once it is complete and never replaces
a newer one.
"""

import dataclasses
import json

import pytest
from msgspec import structs

from agent.api.reports import AnswerReport, StatusReport
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, BringInService
from agent.guided import mirror_jobs
from agent.terminal.waiting import polling
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import TAG, kit_details, replica_view
from tests.cli.conftest import Kage
from tests.cli.operate.mirror_reports import (
    ALONE,
    FORCE,
    NOT_CREATED,
    TRUST_FIRST_REPLICA,
    stopped_mirror_status,
    with_second_mirror,
)
from tests.support.messages import english

CREATING = kit_details(job={"verb": "create", "state": "running", "percent": 12.0})
FAILED = kit_details(job={"verb": "create", "state": "failed", "text": "mkfs.xfs exited with 1"})
CREATED = kit_details(job={"verb": "create", "state": "done"})
CREATE = AskKit(hierarchy=HierarchyId("groupware"), tag=Tag(TAG), node=NodeId("db-01"), verb="create")


class FakeCreation:
    """A fake mirror creation for a `FakeAgent`.

    The kit on db-01 returns the details in `jobs` one by one and repeats the last. The mirror is in service
    once the first replica has been trusted.
    """

    def __init__(self, agent: FakeAgent, monkeypatch: pytest.MonkeyPatch, *jobs: AnswerReport) -> None:
        self._agent, self._jobs = agent, list(jobs)
        monkeypatch.setattr(agent, "status", self._status)
        monkeypatch.setattr(agent, "_kit_details", self._details)
        monkeypatch.setattr(mirror_jobs, "POLL_INTERVAL_S", 0.001)
        monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.001)

    def _status(self, **_options: bool) -> StatusReport:
        return ALONE if TRUST_FIRST_REPLICA in self._agent.commands else NOT_CREATED

    async def _details(self, node: str) -> AnswerReport:
        if node != "db-01":
            return AnswerReport(accepted=False, text=f"{node} is lost")
        return self._jobs.pop(0) if len(self._jobs) > 1 else self._jobs[0]


@pytest.mark.parametrize(
    ("jobs", "asked"),
    [
        ((kit_details(), CREATING, CREATING, CREATED), [CREATE, TRUST_FIRST_REPLICA]),
        (
            (kit_details(), kit_details()),
            [CREATE, TRUST_FIRST_REPLICA],
        ),  # The kit has already finished when it responds.
        ((FAILED, CREATED), [CREATE, TRUST_FIRST_REPLICA]),  # A failed job is started again.
        ((CREATING, CREATED), [TRUST_FIRST_REPLICA]),  # A repeated command waits for the running job.
        ((CREATED,), [TRUST_FIRST_REPLICA]),
    ],
)
def test_create_waits_for_job_trusts_replica_and_awaits_start(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    jobs: tuple[AnswerReport, ...],
    asked: list[object],
) -> None:
    FakeCreation(agent, monkeypatch, *jobs)
    assert kage("mirror", "create", TAG, "db-01") == 0
    assert agent.commands == asked
    *begun, last = capsys.readouterr().out.splitlines()
    assert begun == ["begun"] * len(asked)
    assert last.startswith(f"groupware is {english('headline.in-service', node='db-01')} (took ")


def test_create_forwards_options_and_prints_one_json_report(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeCreation(agent, monkeypatch, kit_details())
    assert kage("mirror", "create", TAG, "db-01", "--mkfs", "xfs", "--overwrite", "--json") == 0
    arguments = (("mkfs", "xfs"), ("overwrite", "yes"))
    assert agent.commands == [dataclasses.replace(CREATE, arguments=arguments), TRUST_FIRST_REPLICA]
    report = json.loads(capsys.readouterr().out)
    assert (report["accepted"], report["reached"]) == (True, True)


def test_create_with_overwrite_repeats_finished_job(
    agent: FakeAgent, kage: Kage, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeCreation(agent, monkeypatch, CREATED)
    assert kage("mirror", "create", TAG, "db-01", "--overwrite") == 0
    assert agent.commands == [
        dataclasses.replace(CREATE, arguments=(("overwrite", "yes"),)),
        TRUST_FIRST_REPLICA,
    ]


def test_create_does_not_trust_replica_after_failed_job(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeCreation(agent, monkeypatch, kit_details(), CREATING, FAILED)
    assert kage("mirror", "create", TAG, "db-01") == 1
    assert agent.commands == [CREATE]
    assert "kage: refused: mkfs.xfs exited with 1" in capsys.readouterr().err


def test_create_does_not_trust_replica_after_timeout(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeCreation(agent, monkeypatch, kit_details(), CREATING)
    assert kage("mirror", "create", TAG, "db-01", "--timeout", "20ms") == 4
    assert capsys.readouterr().err == (
        "kage: timed out; the replica on db-01 is still being created\n "
        " hint: run the same command again later to finish creating the mirror\n"
    )
    assert kage("mirror", "create", TAG, "db-01", "--timeout", "20ms", "--json") == 4
    assert json.loads(capsys.readouterr().out)["reached"] is False
    assert agent.commands == [CREATE]


def test_create_prints_rejection_and_exits_1(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses, agent.response = (
        [NOT_CREATED],
        AnswerReport(accepted=False, text="it holds an ext4 filesystem"),
    )
    assert kage("mirror", "create", TAG, "db-01") == 1
    assert "kage: refused: it holds an ext4 filesystem" in capsys.readouterr().err
    assert agent.commands == [CREATE]


@pytest.mark.parametrize(
    "job", [kit_details(), CREATED], ids=["never made", "made once, on a disk that has gone"]
)
@pytest.mark.parametrize(
    ("counts", "last"),
    [
        ("db-01", BringInService(hierarchy=HierarchyId("groupware"), node=NodeId("db-01"))),
        ("db-02", FORCE),
    ],
)
def test_create_replaces_in_sync_replica_when_all_disks_are_blank(
    agent: FakeAgent,
    kage: Kage,
    monkeypatch: pytest.MonkeyPatch,
    counts: str,
    last: object,
    job: AnswerReport,
) -> None:
    FakeCreation(agent, monkeypatch, job)
    both = stopped_mirror_status(counts, db_01=replica_view("blank"), db_02=replica_view("blank"))
    monkeypatch.setattr(agent, "status", lambda **_: ALONE if last in agent.commands else both)
    assert kage("mirror", "create", TAG, "db-01") == 0
    assert agent.commands == [CREATE, last]


@pytest.mark.parametrize(
    ("away", "lose", "why"),
    [
        (True, (), f"the replica on db-01 is complete. To use it, run: kage mirror force {TAG} db-01"),
        (False, (), "the replica on db-02 is already in sync"),
        (False, ("--lose-writes-of", "db-02"), "the replica on db-02 is already in sync"),
    ],
)
def test_create_does_not_replace_newer_replica_with_stale_one(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    away: bool,
    lose: tuple[str, ...],
    why: str,
) -> None:
    FakeCreation(agent, monkeypatch, CREATED)
    newer = stopped_mirror_status("db-02", away=away, db_01=replica_view("whole", 1_795_000_320))
    monkeypatch.setattr(agent, "status", lambda **_: newer)
    assert kage("mirror", "create", TAG, "db-01", *lose) == 1
    assert agent.commands == []
    assert f"kage: refused: {TAG}: {why}" in capsys.readouterr().err


def test_create_is_rejected_if_sibling_mirror_would_lose_writes(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeCreation(agent, monkeypatch, CREATED)
    first = stopped_mirror_status(
        "db-02", db_01=replica_view("whole", 1_795_000_320), db_02=replica_view("whole")
    )
    both = with_second_mirror(first, db_01=replica_view("whole"), db_02=replica_view("blank"))
    monkeypatch.setattr(agent, "status", lambda **_: both)
    assert kage("mirror", "create", "mirror-dir2", "db-01") == 1
    assert agent.commands == []
    assert f"refused: {TAG}: the replica on db-02 is already in sync" in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "code"), [("ext4", 1), ("xfs", 0), ("auto", 0)])
def test_create_rejects_mkfs_type_that_conflicts_with_config(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    code: int,
) -> None:
    FakeCreation(agent, monkeypatch, kit_details(), CREATED)
    text = f'[hierarchy.groupware.resource.fs]\nkit = "filesystem"\ndepends_on = ["{TAG}"]\ntype = "{kind}"\n'
    config = structs.replace(agent.config(), text=text)
    monkeypatch.setattr(agent, "config", lambda: config)
    assert kage("mirror", "create", TAG, "db-01", "--mkfs", "xfs") == code
    assert ("use --mkfs ext4" in capsys.readouterr().err) is bool(code)
    assert (agent.commands == []) is bool(code)
