"""Tests for the output of `kage mirror status` and `kage metrics`, and for the mirror commands that go to the
source node.
"""

import json

import pytest
from msgspec import structs

from agent.api.reports import AnswerReport, CopyView, StatusReport
from agent.api.reports.mirrors import MirrorOnNode, MirrorReport, read_details
from agent.cli.ui.mirror import mirrors_page
from agent.config.toml.typed import parse_rate
from agent.core.messages import AskKit
from agent.core.text.durations import format_seconds
from agent.health.mirror_warnings import mirror_warnings
from agent.health.replicas import mirrors_from_status
from agent.system.sizes import format_bytes
from agent.terminal.screen import Grid
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import (
    COPYING,
    IN_SYNC,
    TAG,
    kit_details,
    lost_peer,
    mirrored,
    replica_view,
    source_details,
    target_details,
)
from tests.cli.conftest import Kage
from tests.cli.golden_text import assert_matches_golden

BOTH, ALONE = mirrored("db-01", "db-02"), mirrored("db-01")
NOT_CREATED = mirrored(owner=None, phases=("stopped", "stopped"))
LOCAL_STALE = mirrored("db-02", owner="db-02", phases=("stopped", "unknown"), other=lost_peer())
AT = 1_795_000_320.0
# db-01 has returned alone after both nodes were down.
BACK_ALONE = mirrored("db-01", "db-02", phases=("stopped", "unknown"), other=lost_peer())
BLANK = mirrored(
    "db-01",
    owner=None,
    phases=("stopped", "stopped"),
    holds={"db-01": replica_view("blank"), "db-02": replica_view("blank")},
)
CREATING = kit_details(job={"verb": "create", "state": "running", "percent": 12.0})


def stale_status(holds: CopyView) -> StatusReport:
    """Return a status in which db-01 has returned alone with a stale replica, because db-02 continued without
    it.
    """
    phases = ("stopped", "unknown")
    return mirrored("db-02", owner="db-02", phases=phases, other=lost_peer(), holds={"db-01": holds})


def mirror_report(seen: StatusReport, **details_by_node: AnswerReport) -> MirrorReport:
    """Build a mirror report from a status and each node's kit details. A node without details counts as
    lost.
    """
    (known,) = mirrors_from_status(seen)
    nodes = dict[str, MirrorOnNode]()
    for name, on in known.nodes.items():
        answer = details_by_node.get(name.replace("-", "_"))
        details, trouble = (read_details(answer.text), "") if answer else (None, f"{name} is lost")
        nodes[name] = structs.replace(on, details=details, trouble=trouble)
    bare = structs.replace(known, nodes=nodes)
    return structs.replace(bare, remarks=list(mirror_warnings(bare)))


VERIFIED = {"verb": "verify", "state": "done", "text": "no difference"}


@pytest.mark.parametrize(
    ("name", "mirrors"),
    [
        (
            "mirror-in-sync",
            [
                mirror_report(
                    BOTH,
                    db_01=source_details(**IN_SYNC),
                    db_02=kit_details(role="target", disk={"state": "ok"}),
                )
            ],
        ),
        ("mirror-copying", [mirror_report(ALONE, db_01=source_details(**COPYING), db_02=target_details())]),
        (
            "mirror-alone",
            [
                mirror_report(
                    mirrored("db-01", other=lost_peer()),
                    db_01=source_details(state="unreachable", lag_s=4_000.0),
                )
            ],
        ),
        ("mirror-behind", [mirror_report(LOCAL_STALE, db_01=target_details())]),
        ("mirror-back-alone", [mirror_report(BACK_ALONE, db_01=target_details())]),
        ("mirror-older", [mirror_report(stale_status(replica_view("whole", AT)), db_01=target_details())]),
        (
            "mirror-cut",
            [
                mirror_report(
                    stale_status(replica_view("partial")), db_01=target_details(state="partial", percent=6.2)
                )
            ],
        ),
        (
            "mirror-blank",
            [mirror_report(BLANK, db_01=target_details(state="blank"), db_02=target_details(state="blank"))],
        ),
        (
            "mirror-stalled",
            [
                mirror_report(
                    BOTH,
                    db_01=source_details(state="waiting", stalled_ms=1_800, why="no response"),
                    db_02=target_details(),
                )
            ],
        ),
        (
            "mirror-several",
            [
                mirror_report(NOT_CREATED, db_01=CREATING, db_02=target_details(state="blank")),
                mirror_report(
                    BOTH, db_01=kit_details(role="source", job=VERIFIED, resync_limit_bytes_per_s=1 << 24)
                ),
            ],
        ),
        ("mirror-none", []),
    ],
)
def test_mirror_status_matches_golden_file(name: str, mirrors: list[MirrorReport]) -> None:
    assert_matches_golden(name, lambda _terminal: mirrors_page(mirrors))


def test_mirror_status_shows_all_mirrors_or_named_one(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses, agent.details = [ALONE], {"db-01": source_details(**COPYING), "db-02": target_details()}
    for argv in (("mirror", "status"), ("mirror", "status", TAG)):
        assert kage(*argv) == 0
        assert "43 % copied, 57.0 GiB left at 113 MiB/s, 9 min remaining" in capsys.readouterr().out
    assert kage("mirror", "status", "--json") == 0
    (listed,) = json.loads(capsys.readouterr().out)
    assert kage("mirror", "status", TAG, "--json") == 0
    assert json.loads(capsys.readouterr().out) == listed
    assert listed["nodes"]["db-01"]["details"]["legs"][0]["percent"] == 43.2
    assert kage("mirror", "status", "fs-dir1") == 1
    assert capsys.readouterr().err == (
        f'kage: no mirror has the tag "fs-dir1"\n  hint: configured mirrors: {TAG}\n'
    )


def test_status_shows_resync_progress_and_suggests_mirror_status(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [ALONE]
    assert kage("status") == 0
    assert (
        "until the replica on db-02 is in sync. To see the progress, run: kage mirror status\n"
        in capsys.readouterr().out
    )
    agent.details = {"db-01": source_details(**COPYING), "db-02": target_details()}
    assert kage("status") == 0
    copying = f"  {TAG} on db-02: 43 % copied, 57.0 GiB left at 113 MiB/s, 9 min remaining\n"
    assert copying in capsys.readouterr().out
    for seen in (BOTH, LOCAL_STALE):
        agent.statuses = [seen]
        assert kage("status") == 0
        assert "% copied" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("argv", "verb", "arguments"),
    [
        (("pause", TAG, "db-02"), "pause", {"node": "db-02"}),
        (("resume", TAG, "db-02"), "resume", {"node": "db-02"}),
        (("resync", TAG, "db-02"), "resync", {"node": "db-02"}),
        (("full-resync", TAG, "db-02"), "full-resync", {"node": "db-02"}),
        (("verify", TAG), "verify", {}),
        (("grow", TAG), "grow", {}),
        (("rebuild-bitmap", TAG), "rebuild-bitmap", {}),
        (("rebuild-bitmap", TAG, "--kind", "fine"), "rebuild-bitmap", {"kind": "fine"}),
        (("throttle", TAG, "50MB"), "throttle", {"bytes_per_s": "50000000"}),
        (("throttle", TAG, "0"), "throttle", {"bytes_per_s": "0"}),
    ],
)
def test_mirror_subcommand_is_sent_to_source_and_prints_response(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    argv: tuple[str, ...],
    verb: str,
    arguments: dict[str, str],
) -> None:
    agent.statuses, agent.response = [BOTH], AnswerReport(accepted=True, text="as you wish")
    assert kage("mirror", *argv) == 0
    assert capsys.readouterr().out == "as you wish\n"
    (command,) = agent.commands
    assert isinstance(command, AskKit)
    assert (command.node, command.verb, dict(command.arguments)) == (None, verb, arguments)
    agent.response = AnswerReport(accepted=False, text="db-02 isn't a target")
    assert kage("mirror", *argv) == 1
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err == (
        f"kage: refused: db-02 isn't a target\n  hint: `kage mirror status {TAG}` shows the current state\n"
    )
    agent.response = AnswerReport(accepted=False, text="timed out", timed_out=True)
    assert kage("mirror", *argv) == 1
    assert capsys.readouterr().err.startswith("kage: timed out\n")


def test_metrics_are_printed_unchanged(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("metrics") == 0
    text = capsys.readouterr().out
    assert text.startswith("# HELP kagemusha_agent_info ")
    assert kage("metrics", "--json") == 0
    assert json.loads(capsys.readouterr().out) == {"text": text}


@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("0", 0),
        ("50MB", 50_000_000),
        ("50 mb/s", 50_000_000),
        ("1.5GiB", 3 << 29),
        ("512k", 512_000),
        ("7", 7),
        ("2Ti", 2 << 40),
    ],
)
def test_parse_rate_accepts_decimal_and_binary_units(text: str, rate: int) -> None:
    assert parse_rate(text) == rate


@pytest.mark.parametrize("text", ["", "fast", "-1", "5i", "5 XB", "1e9", "٣MB", "50MBps", "9" * 13])
def test_throttle_with_invalid_rate_exits_2(
    text: str, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        kage("mirror", "throttle", TAG, "--", text)
    assert ended.value.code == 2
    assert "expected bytes per second, such as 50MB, 1.5GiB or 0" in capsys.readouterr().err


def test_sizes_and_durations_are_formatted_compactly() -> None:
    shown = [format_bytes(each) for each in (0, 999, 1_000, 5 << 20, 300 << 20, 57 << 30, 5 << 50)]
    assert shown == ["0 B", "999 B", "1.0 KiB", "5.0 MiB", "300 MiB", "57.0 GiB", "5120 TiB"]
    assert [format_seconds(each) for each in (0.84, 62, 518, 90_000)] == ["0.8 s", "62 s", "9 min", "25 h"]


def test_status_distinguishes_unrecognised_content_from_known_signature() -> None:
    seen = mirrored(owner=None, phases=("stopped", "stopped"), holds={"db-02": replica_view("foreign")})
    for state, shown in (("unrecognised", "unrecognised"), ("foreign", "foreign data")):
        page = mirrors_page([mirror_report(seen, db_01=target_details(), db_02=target_details(state=state))])
        (table,) = (part for part in page if isinstance(part, Grid))
        assert table.rows[-1][3].text == shown


@pytest.mark.parametrize(("chunk_kib", "hints"), [(64, 1), (4_096, 1), (8_192, 0), (65_536, 0), (0, 0)])
def test_status_suggests_rebuild_bitmap_only_for_much_too_small_chunks(chunk_kib: int, hints: int) -> None:
    bitmap = {"chunk_bytes": chunk_kib << 10, "preferred_chunk_bytes": 64 << 20}
    owner = kit_details(role="source", legs=[{"node": "db-02", **IN_SYNC}], bitmap=bitmap)
    found = mirror_report(BOTH, db_01=owner, db_02=target_details()).remarks
    assert [text.endswith(f"kage mirror rebuild-bitmap {TAG}") for text in found] == [True] * hints


@pytest.mark.parametrize(
    ("gib", "fields", "hint"),
    [
        (8, {}, ""),
        (8, {"bitmap": {"fine": False}}, "--kind fine"),
        (7, {"bitmap": {"fine": False}}, ""),
        (8, {"bitmap": {"fine": True, "wrapped": True}}, ""),
        (0, {"bitmap": {"fine": True}}, "needs a switchover"),
        (0, {"bitmap": {"fine": True, "wrapped": True, "why": "no brd"}}, "no brd"),
    ],
)
def test_status_recommends_fine_bitmap_after_large_resync(
    gib: int, fields: dict[str, bool], hint: str
) -> None:
    leg = {"node": "db-02", **IN_SYNC, "last_resync": {"kind": "union", "bytes": gib << 30}}
    owner = kit_details(role="source", legs=[leg], **fields)
    found = mirror_report(BOTH, db_01=owner, db_02=target_details()).remarks
    assert [hint in text for text in found] == [True] * bool(hint)


@pytest.mark.parametrize("size_bytes", [None, 0, 64 << 30])
def test_status_shows_what_a_crash_would_resync_if_that_is_known(
    kage, agent, capsys, monkeypatch, size_bytes
):
    owner = kit_details(role="source", bitmap={"crash_resync_bytes": size_bytes})
    report = mirror_report(BOTH, db_01=owner, db_02=target_details())
    monkeypatch.setattr("agent.api.client.AgentClient.mirrors", lambda _client: [report])
    agent.statuses = [BOTH]
    kage("mirror", "status")
    line = f"db-01: a crash now would resync {format_bytes(size_bytes or 0)}"
    assert (line in capsys.readouterr().out) == (size_bytes is not None)
