"""Tests that `kage quorum force` states its risk and obtains confirmation before it changes anything."""

import io

import pytest
from msgspec.structs import replace

from agent.api.reports import AnswerReport
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.cli.operate.mirror_reports import TerminalInput

FORCE = ("quorum", "force", "--nodes-are-off", "db-02,db-03")
PREVIEW, COMMIT = (["db-02", "db-03"], True), (["db-02", "db-03"], False)


@pytest.fixture
def restarts(agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the agent report another configuration once quorum has been forced."""
    config = agent.config()
    monkeypatch.setattr(agent, "config", lambda: replace(config, digest=str(COMMIT in agent.forced)))


@pytest.mark.usefixtures("restarts")
@pytest.mark.parametrize(
    ("typed", "options", "code", "requests"),
    [
        ("force\n", (), 0, [PREVIEW, COMMIT]),
        ("y\n", (), 1, [PREVIEW]),
        ("", ("--yes",), 0, [PREVIEW, COMMIT]),
        ("force\n", ("--dry-run",), 0, [PREVIEW]),
    ],
)
def test_force_on_a_terminal_states_the_risk_and_needs_confirmation(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    *,
    typed: str,
    options: tuple[str, ...],
    code: int,
    requests: list[tuple[list[str], bool]],
) -> None:
    monkeypatch.setattr("sys.stdin", TerminalInput(typed))
    assert kage(*FORCE, *options) == code
    assert agent.forced == requests
    assert "the risk" in "".join(capsys.readouterr())


def test_force_without_terminal_or_nodes_needs_yes(
    agent: FakeAgent, kage: Kage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert kage("quorum", "force") == 2
    assert agent.forced == [([], True)]


def test_refused_preview_is_not_committed(agent: FakeAgent, kage: Kage) -> None:
    agent.response = AnswerReport(accepted=False, text="")
    assert kage(*FORCE, "--yes") == 1
    assert agent.forced == [PREVIEW]


@pytest.mark.usefixtures("agent")
def test_force_times_out_if_the_agent_does_not_restart(kage: Kage) -> None:
    assert kage(*FORCE, "--yes", "--timeout", "100ms") == 4
