"""`kage mirror convert` and `unconvert`, through the API to a fake agent."""

import io
import json

import pytest

from agent.api.reports import AnswerReport, StatusReport
from agent.core.messages import AskKit
from agent.guided import mirror_jobs
from agent.terminal.waiting import polling
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import DISK, HELD, TAG, kit_details, lost_peer, mirrored, replica_view
from tests.cli.conftest import Kage
from tests.cli.operate.mirror_reports import ALONE, NOT_CREATED, TRUST_FIRST_REPLICA


class FakeKits:
    """Fake mirror kits for a `FakeAgent`. Each job ends in the state given in `results`, by default
    `done`.
    """

    def __init__(self, agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> None:
        self._agent = agent
        self.status: StatusReport = NOT_CREATED
        # The job state by subcommand; None if the kit has lost the job.
        self.results: dict[str, str | None] = {}
        self.peer_disk = "blank"
        monkeypatch.setattr(
            agent, "status", lambda **_: ALONE if TRUST_FIRST_REPLICA in agent.commands else self.status
        )
        monkeypatch.setattr(agent, "_kit_details", self._details)
        monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.001)
        monkeypatch.setattr(mirror_jobs, "POLL_INTERVAL_S", 0.001)
        monkeypatch.setattr("sys.stdin", io.StringIO())

    def jobs(self, node: str | None = None) -> list[str]:
        """Return the subcommands of the jobs that were started, on `node` or on all nodes."""
        sent = [command for command in self._agent.commands if isinstance(command, AskKit)]
        return [
            command.verb + ("-dry-run" if ("dry_run", "yes") in command.arguments else "")
            for command in sent
            if node in {None, command.node}
        ]

    async def _details(self, node: str) -> AnswerReport:
        disk = {"path": DISK, "size_bytes": 1000, "state": "foreign" if node == "db-01" else self.peer_disk}
        verb = next(reversed(self.jobs(node)), None)
        if verb is None or (state := self.results.get(verb, "done")) is None:
            return kit_details(disk=disk)
        return kit_details(disk=disk, job={"verb": verb, "state": state, "text": f"result of {verb}"})


@pytest.fixture
def nodes(agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> FakeKits:
    return FakeKits(agent, monkeypatch)


def test_convert_checks_then_erases_the_peer_then_converts_and_starts(
    agent: FakeAgent, nodes: FakeKits, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes.peer_disk = "unrecognised"
    assert kage("mirror", "convert", TAG, "db-01", "--erase-unrecognised", "db-02", "--json") == 0
    assert nodes.jobs() == ["convert-dry-run", "wipe", "convert"]
    conversion, start = agent.commands[-2:]
    assert isinstance(conversion, AskKit)
    assert (conversion.node, dict(conversion.arguments)["disk_bytes"], start) == (
        "db-01",
        "db-02=1000",
        TRUST_FIRST_REPLICA,
    )
    assert json.loads(capsys.readouterr().out)["reached"] is True


def test_dry_run_erases_and_starts_nothing(
    agent: FakeAgent, nodes: FakeKits, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes.peer_disk = "unrecognised"
    assert kage("mirror", "convert", TAG, "db-01", "--dry-run", "--erase-unrecognised", "db-02") == 0
    assert (nodes.jobs(), len(agent.commands)) == (["convert-dry-run"], 1)
    assert capsys.readouterr().out == "result of convert-dry-run\n"


def test_convert_warns_about_a_peer_with_other_data(
    nodes: FakeKits, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes.peer_disk = "foreign"
    assert kage("mirror", "convert", TAG, "db-01", "--dry-run") == 0
    assert f"kage mirror wipe {TAG} db-02" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("results", "code", "message"),
    [
        ({"convert-dry-run": "failed"}, 1, "result of convert-dry-run"),
        ({"convert": "failed"}, 1, "result of convert\n"),
        ({"convert": None}, 1, "its agent may have restarted"),
        ({"convert": "running"}, 4, "timed out waiting for db-01 to report the result"),
    ],
)
def test_unfinished_conversion_is_not_brought_in_service(
    agent: FakeAgent,
    nodes: FakeKits,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    results: dict[str, str | None],
    code: int,
    message: str,
) -> None:
    nodes.results = results
    assert kage("mirror", "convert", TAG, "db-01", "--timeout", "200ms") == code
    assert message in capsys.readouterr().err
    assert TRUST_FIRST_REPLICA not in agent.commands


@pytest.mark.parametrize(
    ("verb", "node", "message"),
    [
        ("convert", "db-02", "the replica on db-01 is already in sync"),
        ("unconvert", "db-01", "first: kage stop groupware --hierarchy"),
        ("convert", "db-9", 'no replica on a node named "db-9"'),
    ],
)
def test_conversion_of_mirror_in_service_is_rejected_before_kit_call(
    nodes: FakeKits, kage: Kage, capsys: pytest.CaptureFixture[str], verb: str, node: str, message: str
) -> None:
    nodes.status = ALONE
    assert kage("mirror", verb, TAG, node) == 1
    assert message in capsys.readouterr().err
    assert nodes.jobs() == []


@pytest.mark.parametrize(("options", "job"), [((), "unconvert"), (("--dry-run",), "unconvert-dry-run")])
def test_unconvert_reports_the_result_of_its_job(
    nodes: FakeKits, kage: Kage, capsys: pytest.CaptureFixture[str], options: tuple[str, ...], job: str
) -> None:
    nodes.status = HELD
    assert kage("mirror", "unconvert", TAG, "db-01", *options) == 0
    assert (nodes.jobs("db-01"), capsys.readouterr().out) == ([job], f"result of {job}\n")


STOPPED = ("stopped", "stopped")


def test_unconvert_with_lost_peer_requires_lose_writes_of(nodes: FakeKits, kage: Kage) -> None:
    nodes.status = mirrored("db-01", "db-02", owner=None, phases=STOPPED, other=lost_peer())
    assert kage("mirror", "unconvert", TAG, "db-01") == 1
    assert nodes.jobs() == []
    assert kage("mirror", "unconvert", TAG, "db-01", "--lose-writes-of", "db-02") == 0


@pytest.mark.parametrize(
    ("holds", "disk", "advice"),
    [
        ("whole", {"converted": True}, "repeat it: kage mirror convert"),
        ("foreign", {"filesystem": "xfs"}, "keep its files: kage mirror convert"),
    ],
)
def test_status_recommends_convert_instead_of_overwrite(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    holds: str,
    disk: dict[str, object],
    advice: str,
) -> None:
    agent.statuses = [
        mirrored(
            owner=None, phases=STOPPED, holds={"db-01": replica_view(holds), "db-02": replica_view("blank")}
        )
    ]
    agent.details = {"db-01": kit_details(disk=disk), "db-02": kit_details()}
    kage("mirror", "status")
    output = " ".join(capsys.readouterr().out.split())
    assert f"{advice} {TAG} db-01" in output
    assert "--overwrite" not in output


@pytest.mark.parametrize(("filesystem", "code"), [("ext4", 0), ("", 1)])
def test_wipe_of_in_sync_replica_requires_filesystem_on_peer(
    agent: FakeAgent, kage: Kage, filesystem: str, code: int
) -> None:
    holds = {"db-01": replica_view("foreign"), "db-02": replica_view("whole")}
    agent.statuses = [mirrored("db-01", "db-02", owner=None, phases=STOPPED, holds=holds)]
    agent.details = {"db-01": kit_details(disk={"filesystem": filesystem}), "db-02": kit_details()}
    assert kage("mirror", "wipe", TAG, "db-02", "--lose-copy-of", "db-02") == code
    sent = [command.arguments for command in agent.commands if isinstance(command, AskKit)]
    assert sent == ([(("filesystem_on", "db-01"),)] if filesystem else [])
