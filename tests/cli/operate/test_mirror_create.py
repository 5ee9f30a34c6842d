"""Tests for `kage mirror create`, which trusts the first replica only once it is complete and never replaces
a newer one.
"""

from __future__ import annotations

import dataclasses
import json

import pytest
from msgspec import structs

from agent.api.reports import AnswerReport, StatusReport
from agent.cli.common import polling
from agent.cli.operate import mirror_destructive
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, BringInService
from tests.api.fake_agent import FakeAgent
from tests.api.mirrored import TAG, copy, told
from tests.cli.conftest import Kage
from tests.cli.operate.mirror_reports import ALONE, BEGIN, FORCE, UNBORN, seen, with_second
from tests.support.messages import english

CREATING = told(job={"verb": "create", "state": "running", "percent": 12.0})
FAILED = told(job={"verb": "create", "state": "failed", "text": "mkfs.xfs exited with 1"})
CREATED = told(job={"verb": "create", "state": "done"})
CREATE = AskKit(hierarchy=HierarchyId("groupware"), tag=Tag(TAG), node=NodeId("db-01"), verb="create")


class Birth:
    """A fake mirror creation for a `FakeAgent`.

    The kit on db-01 returns the details in `jobs` one by one and repeats the last. The mirror is in service
    once the first replica has been trusted.
    """

    def __init__(self, agent: FakeAgent, monkeypatch: pytest.MonkeyPatch, *jobs: AnswerReport) -> None:
        self._agent, self._jobs = agent, list(jobs)
        monkeypatch.setattr(agent, "status", self._status)
        monkeypatch.setattr(agent, "_tell", self._tell)
        monkeypatch.setattr(mirror_destructive, "POLL_S", 0.001)
        monkeypatch.setattr(polling, "POLL_S", 0.001)

    def _status(self) -> StatusReport:
        return ALONE if BEGIN in self._agent.commands else UNBORN

    async def _tell(self, node: str) -> AnswerReport:
        if node != "db-01":
            return AnswerReport(accepted=False, text=f"{node} is lost")
        return self._jobs.pop(0) if len(self._jobs) > 1 else self._jobs[0]


@pytest.mark.parametrize(
    ("jobs", "asked"),
    [
        ((told(), CREATING, CREATING, CREATED), [CREATE, BEGIN]),
        ((told(), told()), [CREATE, BEGIN]),  # The kit has already finished when it responds.
        ((FAILED, CREATED), [CREATE, BEGIN]),  # A failed job is started again.
        ((CREATING, CREATED), [BEGIN]),  # A repeated command waits for the running job.
        ((CREATED,), [BEGIN]),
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
    Birth(agent, monkeypatch, *jobs)
    assert kage("mirror", "create", TAG, "db-01") == 0
    assert agent.commands == asked
    *begun, last = capsys.readouterr().out.splitlines()
    assert begun == ["begun"] * len(asked)
    assert last.startswith(f"groupware is {english('headline.in-service', node='db-01')}, after ")


def test_create_forwards_options_and_prints_one_json_report(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Birth(agent, monkeypatch, told())
    assert kage("mirror", "create", TAG, "db-01", "--mkfs", "xfs", "--overwrite", "--json") == 0
    arguments = (("mkfs", "xfs"), ("overwrite", "yes"))
    assert agent.commands == [dataclasses.replace(CREATE, arguments=arguments), BEGIN]
    report = json.loads(capsys.readouterr().out)
    assert (report["accepted"], report["reached"]) == (True, True)


def test_create_with_overwrite_repeats_finished_job(
    agent: FakeAgent, kage: Kage, monkeypatch: pytest.MonkeyPatch
) -> None:
    Birth(agent, monkeypatch, CREATED)
    assert kage("mirror", "create", TAG, "db-01", "--overwrite") == 0
    assert agent.commands == [dataclasses.replace(CREATE, arguments=(("overwrite", "yes"),)), BEGIN]


def test_create_does_not_trust_replica_after_failed_job(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Birth(agent, monkeypatch, told(), CREATING, FAILED)
    assert kage("mirror", "create", TAG, "db-01") == 1
    assert agent.commands == [CREATE]
    assert "kage: refused: mkfs.xfs exited with 1" in capsys.readouterr().err


def test_create_does_not_trust_replica_after_timeout(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Birth(agent, monkeypatch, told(), CREATING)
    assert kage("mirror", "create", TAG, "db-01", "--timeout", "20ms") == 4
    assert capsys.readouterr().err == (
        "kage: the copy of db-01 is still being created\n  hint: run the same command again later\n"
    )
    assert kage("mirror", "create", TAG, "db-01", "--timeout", "20ms", "--json") == 4
    assert json.loads(capsys.readouterr().out)["reached"] is False
    assert agent.commands == [CREATE]


def test_create_prints_rejection_and_exits_1(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.then, agent.answer = [UNBORN], AnswerReport(accepted=False, text="it holds an ext4 filesystem")
    assert kage("mirror", "create", TAG, "db-01") == 1
    assert "kage: refused: it holds an ext4 filesystem" in capsys.readouterr().err
    assert agent.commands == [CREATE]


@pytest.mark.parametrize("job", [told(), CREATED], ids=["never made", "made once, on a disk that has gone"])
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
    Birth(agent, monkeypatch, job)
    both = seen(counts, db_01=copy("blank"), db_02=copy("blank"))
    monkeypatch.setattr(agent, "status", lambda: ALONE if last in agent.commands else both)
    assert kage("mirror", "create", TAG, "db-01") == 0
    assert agent.commands == [CREATE, last]


@pytest.mark.parametrize(
    ("away", "lose", "why"),
    [
        (True, (), f"the copy of db-01 is complete: kage mirror force {TAG} db-01"),
        (False, (), "the copy of db-02 is in sync already"),
        (False, ("--lose-writes-of", "db-02"), "the copy of db-02 is in sync already"),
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
    Birth(agent, monkeypatch, CREATED)
    newer = seen("db-02", away=away, db_01=copy("whole", 1_795_000_320))
    monkeypatch.setattr(agent, "status", lambda: newer)
    assert kage("mirror", "create", TAG, "db-01", *lose) == 1
    assert agent.commands == []
    assert f"kage: refused: {TAG}: {why}" in capsys.readouterr().err


def test_create_is_rejected_if_sibling_mirror_would_lose_writes(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Birth(agent, monkeypatch, CREATED)
    first = seen("db-02", db_01=copy("whole", 1_795_000_320), db_02=copy("whole"))
    both = with_second(first, db_01=copy("whole"), db_02=copy("blank"))
    monkeypatch.setattr(agent, "status", lambda: both)
    assert kage("mirror", "create", "mirror-dir2", "db-01") == 1
    assert agent.commands == []
    assert f"refused: {TAG}: the copy of db-02 is in sync already" in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "code"), [("ext4", 1), ("xfs", 0), ("auto", 0)])
def test_create_rejects_mkfs_type_that_conflicts_with_config(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    code: int,
) -> None:
    Birth(agent, monkeypatch, told(), CREATED)
    text = f'[hierarchy.groupware.resource.fs]\nkit = "filesystem"\ndepends_on = ["{TAG}"]\ntype = "{kind}"\n'
    config = structs.replace(agent.config(), text=text)
    monkeypatch.setattr(agent, "config", lambda: config)
    assert kage("mirror", "create", TAG, "db-01", "--mkfs", "xfs") == code
    assert ("use --mkfs ext4" in capsys.readouterr().err) is bool(code)
    assert (agent.commands == []) is bool(code)
