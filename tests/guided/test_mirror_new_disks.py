"""`kage mirror create` and `wipe` on disks with unrecognised content."""

import io

import pytest

from agent.api.reports import AnswerReport
from agent.core.messages import AskKit
from agent.terminal.waiting import polling
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import DISK, TAG, kit_details, target_details
from tests.cli.conftest import Kage
from tests.cli.operate.mirror_reports import ALONE, NOT_CREATED, TRUST_FIRST_REPLICA, TerminalInput

BOTH_ERASED = [("wipe", "db-01"), ("wipe", "db-02"), ("create", "db-01")]


class NewDisks:
    """Fake disks for a `FakeAgent`. The disks of db-01 and db-02 are in the states `first` and `second` until
    they are wiped.
    """

    def __init__(self, agent: FakeAgent, monkeypatch: pytest.MonkeyPatch, first: str, second: str) -> None:
        self._agent, self._states = agent, {"db-01": first, "db-02": second}
        self.wipe_result = {"state": "done"}
        monkeypatch.setattr(
            agent, "status", lambda **_: ALONE if TRUST_FIRST_REPLICA in agent.commands else NOT_CREATED
        )
        monkeypatch.setattr(agent, "_kit_details", self._details)
        monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.001)
        monkeypatch.setattr("sys.stdin", io.StringIO())

    @property
    def requests(self) -> list[tuple[str, str | None]]:
        """Return the subcommand and node of each request to a kit."""
        return [(sent.verb, sent.node) for sent in self._agent.commands if isinstance(sent, AskKit)]

    async def _details(self, node: str) -> AnswerReport:
        if ("wipe", node) in self.requests:
            return kit_details(
                disk={"path": DISK, "state": "blank"}, job={"verb": "wipe", **self.wipe_result}
            )
        return target_details(state=self._states[node])


@pytest.mark.parametrize(("typed", "code", "requests"), [("erase\n", 0, BOTH_ERASED), ("yes\n", 1, [])])
def test_create_lists_unrecognised_disks_and_asks_once(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    typed: str,
    code: int,
    requests: list[tuple[str, str]],
) -> None:
    disks = NewDisks(agent, monkeypatch, "unrecognised", "unrecognised")
    monkeypatch.setattr("sys.stdin", TerminalInput(typed))
    assert kage("mirror", "create", TAG, "db-01") == code
    assert disks.requests == requests
    prompt = capsys.readouterr().err
    assert (
        f"  db-01: {DISK}\n  db-02: {DISK}\nUnrecognised content is normal on a new encrypted volume"
        in prompt
    )
    assert prompt.count("Type erase to continue: ") == 1


@pytest.mark.parametrize(
    ("states", "arguments", "code", "requests"),
    [
        (("unrecognised", "unrecognised"), "--erase-unrecognised db-01,db-02", 0, BOTH_ERASED),
        (("unrecognised", "unrecognised"), "", 1, []),
        (("unrecognised", "unrecognised"), "--erase-unrecognised db-02", 1, []),
        (("unrecognised", "unrecognised"), "--erase-unrecognised db-01,db-9", 1, []),
        (("unrecognised", "unrecognised"), "--overwrite", 0, [("create", "db-01")]),
        (("blank", "unrecognised"), "", 0, [("create", "db-01")]),
        (("blank", "foreign"), "--erase-unrecognised db-01,db-02", 0, [("create", "db-01")]),
    ],
)
def test_create_in_a_script_erases_only_named_unrecognised_disks(
    agent: FakeAgent,
    kage: Kage,
    monkeypatch: pytest.MonkeyPatch,
    states: tuple[str, str],
    arguments: str,
    code: int,
    requests: list[tuple[str, str]],
) -> None:
    disks = NewDisks(agent, monkeypatch, *states)
    assert kage("mirror", "create", TAG, "db-01", *arguments.split()) == code
    assert disks.requests == requests
    wipes = [sent for sent in agent.commands if isinstance(sent, AskKit) and sent.verb == "wipe"]
    assert all(sent.arguments == (("only_unrecognised", "yes"),) for sent in wipes)


def test_create_warns_about_a_disk_that_it_leaves_untouched(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    NewDisks(agent, monkeypatch, "blank", "unrecognised")
    assert kage("mirror", "create", TAG, "db-01") == 0
    assert f"kage mirror wipe {TAG} db-02" in capsys.readouterr().err


def test_create_stops_when_erasing_fails(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    disks = NewDisks(agent, monkeypatch, "blank", "unrecognised")
    disks.wipe_result = {"state": "failed", "text": "dd exited with 1"}
    assert kage("mirror", "create", TAG, "db-01", "--erase-unrecognised", "db-02") == 1
    assert disks.requests == [("wipe", "db-02")]
    assert f"{DISK} on db-02: dd exited with 1" in capsys.readouterr().err


def test_wipe_explains_unrecognised_content(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses, agent.details = [ALONE], {"db-02": target_details(state="unrecognised")}
    assert kage("mirror", "wipe", TAG, "db-02") == 2
    assert (
        "will be erased.\n  Unrecognised content is normal on a new encrypted volume"
        in capsys.readouterr().err
    )
