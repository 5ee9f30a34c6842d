"""Tests that the `kage mirror` subcommands that can lose data (`force`, `wipe`) require explicit
confirmation.
"""

import io
import shlex
import time

import pytest

from agent.api.reports import StatusReport
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import TAG, lost_peer, mirrored, replica_view, target_details
from tests.cli.conftest import Kage
from tests.cli.operate.mirror_reports import (
    ALONE,
    FORCE,
    NOT_CREATED,
    TerminalInput,
    stopped_mirror_status,
    with_second_mirror,
)

LOCAL_STALE = mirrored("db-02", owner="db-02", phases=("stopped", "unknown"), other=lost_peer())
WIPE = AskKit(hierarchy=HierarchyId("groupware"), tag=Tag(TAG), node=NodeId("db-02"), verb="wipe")


DESTRUCTIVE_CASES = [
    (("force", TAG, "db-01"), LOCAL_STALE, "groupware", FORCE, "--lose-writes-of db-02"),
    (("wipe", TAG, "db-02"), ALONE, "db-02", WIPE, "--lose-copy-of db-02"),
]


@pytest.mark.parametrize(("argv", "seen", "word", "command", "option"), DESTRUCTIVE_CASES)
def test_destructive_command_requires_typed_confirmation_or_exact_option(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    argv: tuple[str, ...],
    seen: StatusReport,
    word: str,
    command: object,
    option: str,
) -> None:
    agent.statuses, agent.details = [seen], {"db-01": target_details()}
    wait = ("--no-wait",) if argv[0] == "force" else ()
    for line, code in (("yes\n", 1), ("\n", 1), ("", 1), (f"{word}\n", 0)):
        monkeypatch.setattr("sys.stdin", TerminalInput(line))
        assert not agent.commands
        assert kage("mirror", *argv, *wait) == code
        assert f"Type {word} to continue: " in capsys.readouterr().err
    assert agent.commands == [command]
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{word}\n"))
    assert kage("mirror", *argv, *wait) == 2
    assert f"hint: to accept the data loss, add {option}\n" in capsys.readouterr().err
    name, _, whose = option.partition(" ")
    assert kage("mirror", *argv, *wait, name, "db-01,db-02") == 2
    assert f"use {name} {whose}" in capsys.readouterr().err
    assert agent.commands == [command]
    assert kage("mirror", *argv, *wait, *option.split()) == 0
    assert agent.commands == [command] * 2


def test_force_explains_data_loss_and_lossless_alternative(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [mirrored("db-02", owner=None, phases=("stopped", "stopped"))]
    agent.details = {"db-01": target_details(state="mixture", why="a resync to it was never finished")}
    assert kage("mirror", "force", TAG, "db-01") == 2
    assert capsys.readouterr().err == (
        "kage: groupware will run on the replica on db-01. Writes that this "
        "replica is missing will be lost permanently:\n"
        "  It is unknown whether the replica on db-01 is complete, and how old it is.\n"
        "  db-02 may have acknowledged writes that db-01 is missing. Those writes will be overwritten.\n"
        "  db-02 is reachable and in sync. To avoid any data loss, run instead: "
        "kage start groupware --node db-02\n"
        "  Disk on db-01: a resync to it was never finished\n"
        "Confirmation is required, but standard input is not a terminal.\n"
        "  hint: to accept the data loss, add --lose-writes-of db-02\n"
    )


@pytest.mark.parametrize(
    ("seen", "argv", "said", "hint"),
    [
        (
            NOT_CREATED,
            ("force", TAG, "db-01"),
            f"{TAG} has no in-sync replica yet",
            f"create the first replica: kage mirror create {TAG} db-01",
        ),
        (
            LOCAL_STALE,
            ("force", TAG, "db-02"),
            "the replica on db-02 is in sync, so `kage mirror force` is not needed to bring it in service",
            "kage start groupware --node db-02",
        ),
        (
            LOCAL_STALE,
            ("force", TAG, "db-9"),
            f'{TAG} has no replica on node "db-9"',
            "the mirror's nodes are db-01 and db-02",
        ),
        (
            ALONE,
            ("wipe", TAG, "db-9"),
            f'{TAG} has no replica on node "db-9"',
            "the mirror's nodes are db-01 and db-02",
        ),
    ],
)
def test_inapplicable_force_or_wipe_is_rejected_before_prompt(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    seen: StatusReport,
    argv: tuple[str, ...],
    said: str,
    hint: str,
) -> None:
    agent.statuses = [seen]
    assert kage("mirror", *argv) == 1
    assert capsys.readouterr().err == f"kage: {said}\n  hint: {hint}\n"
    assert not agent.commands


def test_force_shows_date_that_data_reverts_to(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    at = 1_795_000_320
    agent.statuses = [stopped_mirror_status("db-02", away=True, db_01=replica_view("whole", at))]
    assert kage("mirror", "force", TAG, "db-01") == 2
    date = time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
    assert (
        f"\n  The mirror's data will be rolled back to its state as of {date}.\n" in capsys.readouterr().err
    )


def test_suggested_force_option_works_without_in_sync_replica(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [
        stopped_mirror_status(
            db_01=replica_view("whole", 1_795_000_320), db_02=replica_view("whole", 1_795_000_000)
        )
    ]
    assert kage("mirror", "force", TAG, "db-01") == 2
    option = capsys.readouterr().err.partition("to accept the data loss, add ")[2]
    assert kage("mirror", "force", TAG, "db-01", "--no-wait", *shlex.split(option)) == 0
    assert agent.commands == [FORCE]


def test_force_after_forced_quorum_needs_the_removed_writers_to_be_named(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [
        stopped_mirror_status("db-09", db_01=replica_view("whole"), db_02=replica_view("blank"))
    ]
    assert kage("mirror", "status") in {0, 1}
    assert f"kage mirror force {TAG} db-01" in capsys.readouterr().out
    assert kage("mirror", "force", TAG, "db-01") == 2
    warning = capsys.readouterr().err
    assert "db-09 may have acknowledged writes that db-01 is missing" in warning
    assert warning.endswith("add --lose-writes-of db-09\n")
    assert kage("mirror", "force", TAG, "db-01", "--no-wait", "--lose-writes-of", "db-09") == 0


def test_force_does_not_describe_blank_disk_as_complete_replica(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [
        stopped_mirror_status(
            "db-02", db_01=replica_view("whole", 1_795_000_320), db_02=replica_view("blank")
        )
    ]
    assert kage("mirror", "force", TAG, "db-01") == 2
    warning = capsys.readouterr().err
    assert "The mirror's data will be rolled back to its state as of" in warning
    assert "To avoid any data loss" not in warning
    assert "db-02 may have acknowledged writes" not in warning


@pytest.mark.parametrize(
    ("argv", "status", "why"),
    [
        (
            ("force", TAG, "db-01"),
            stopped_mirror_status("db-02", away=True, db_01=replica_view("partial")),
            "the replica on db-01 is incomplete and cannot be used",
        ),
        (
            ("wipe", TAG, "db-01"),
            stopped_mirror_status("db-02", db_01=replica_view("whole"), db_02=replica_view("blank")),
            "the replica on db-01 is the last one that is known to be complete",
        ),
    ],
)
def test_forcing_partial_or_wiping_last_replica_is_rejected_before_prompt(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    argv: tuple[str, ...],
    status: StatusReport,
    why: str,
) -> None:
    agent.statuses = [status]
    assert kage("mirror", *argv) == 1
    assert capsys.readouterr().err.startswith(f"kage: refused: {why}\n")
    assert agent.commands == []


def test_wipe_warns_when_disk_content_is_unknown(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [stopped_mirror_status("db-02", away=True)]
    assert kage("mirror", "wipe", TAG, "db-01") == 2
    assert "this replica is unknown; it may be the last complete replica" in capsys.readouterr().err


def test_force_lists_sibling_mirrors_that_also_revert(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    first = stopped_mirror_status("db-02", away=True, db_01=replica_view("whole", 1_795_000_320))
    agent.statuses = [
        with_second_mirror(first, db_01=replica_view("whole", 1_700_000_000), db_02=replica_view("unknown"))
    ]
    assert kage("mirror", "force", TAG, "db-01") == 2
    date = time.strftime("%Y-%m-%d %H:%M", time.localtime(1_700_000_000))
    assert (
        f"\n  The mirror mirror-dir2 will also be rolled back to its state as of {date}.\n"
        in capsys.readouterr().err
    )
