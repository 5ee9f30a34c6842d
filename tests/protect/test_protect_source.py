"""Tests that `kage protect` shows each node's data, and does not replace much data with little."""

import os
import time
from unittest.mock import Mock

import msgspec
import pytest

from agent.api.requests.hosts import DataSize, HostReport, Measure, Protect
from agent.cli.parser import parse_arguments
from agent.guided.hosts import actions, data_size, guided_runs
from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.inspection.source_check import require_plausible_source
from agent.system.sizes import format_bytes

MIB = 1 << 20
NOON = time.mktime((2026, 5, 4, 12, 0, 0, 0, 0, -1))


def report(size, **more):
    return HostReport(
        sizes={"/srv": DataSize(size_bytes=size, files=min(size, 1), modified_time=NOON, **more)}
    )


def check(*responses, override=False):
    cluster = Mock(me="a", change_host=Mock(side_effect=responses))
    cluster.options.use_local_data = override
    return "\n".join(require_plausible_source(cluster, "app", ["/srv"], "abc"[: len(responses)]))


@pytest.mark.parametrize(
    ("own", "other"), [(0, 8192), (89, MIB // 8), (MIB, 20 * MIB), (39 * MIB, 120 * MIB)]
)
def test_far_smaller_source_needs_the_override(own, other):
    reports = report(own), report(0), report(other)
    with pytest.raises(StepError, match=r"c has far more data in /srv than a.*\n  a: .*\n  b: no files"):
        check(*reports)
    assert "in 1 file, last changed 2026-05-04 12:00:00" in check(*reports, override=True)


@pytest.mark.parametrize(
    ("own", "other"),
    [(0, 0), (0, 89), (4096, 200_000), (39 * MIB, 87 * MIB), (MIB, 0), (900 * MIB, 1200 * MIB)],
)
def test_fresh_installations_and_similar_copies_pass(own, other):
    brief, full, *_ = check(report(own), report(other)).splitlines()
    assert brief == f"a's /srv ({format_bytes(own)}) replaces b's ({format_bytes(other)})."
    assert full == "every node will use the data that a has in /srv."


def test_unknown_size_is_stated_and_refuses_nothing():
    assert "that of b cannot be measured" in check(report(0), StepError("b: unknown request"))
    assert "a: at least 1.0 MiB" in check(report(MIB, is_complete=False), report(100 * MIB))


def test_measurement_follows_no_link_and_ends_in_time(tmp_path, monkeypatch):
    (tmp_path / "deep").mkdir()
    (tmp_path / "loop").symlink_to(tmp_path)
    for age, name in enumerate(("file", "deep/file")):
        (tmp_path / name).write_text("12345")
        os.utime(tmp_path / name, (0, NOON - age))
    request = Measure(hierarchy="app", directories=[str(tmp_path), str(tmp_path / "absent")])
    expected = [DataSize(size_bytes=10, files=2, modified_time=NOON), DataSize()]
    assert list(actions.execute(request, tmp_path).sizes.values()) == expected
    monkeypatch.setattr(data_size, "TIMEOUT_S", -1)
    assert not actions.execute(request, tmp_path).sizes[str(tmp_path)].is_complete


def test_override_of_the_console_survives_a_resumption_and_is_otherwise_not_sent():
    options = parse_arguments(guided_runs.build_arguments(Protect(units=["app"], use_local_data=True)))
    assert tables.command_line(options) == "kage protect app --use-local-data"
    assert b"use_local_data" not in msgspec.json.encode(Protect(units=["app"]))
