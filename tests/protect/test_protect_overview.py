"""Tests the short and the full form of the plan of `kage protect`, and the question that follows it."""

import io
import json
import os
import re
import socket
import sys
from pathlib import Path

import pytest

from agent.api.reports.run_record import TOPICS
from agent.cli.procedures import protect as handler
from agent.core.text.phrases import message
from agent.guided.steps import Step
from agent.i18n import texts
from agent.protect import overview
from agent.system.processes import procfs
from agent.terminal import exits
from agent.terminal.sentences import Paragraph, Sentence, to_line
from tests.protect.test_protect_procedure import MIRRORED, STATELESS, UNIT, WORKER, site

__all__ = ["site"]

TOML = "[hierarchy.app.resource."


def answer(site, monkeypatch, capsys, typed, words=MIRRORED):
    """Run a command with `typed` as its input, and return its exit code, its output and its questions."""
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    return handler.protect(site.parse(words)), *capsys.readouterr()


def rows(output):
    return dict(re.findall(r"(?m)^([A-Z][a-z ]+): +(.*)", output))


def test_short_plan_has_every_topic_before_the_question_and_no_toml(site, monkeypatch, capsys):
    code, output, _ = answer(site, monkeypatch, capsys, "n\n", f"{MIRRORED} --check tcp://:80")
    found = rows(output)
    assert "Formats /dev/disk/by-id/one on a, /dev/disk/by-id/one on b" in found["Erased"]
    assert f"a's {site.first} (3 B) replaces b's (0 B)." in found["Source of the data"]
    assert "MB" not in found["Source of the data"]
    assert found["Downtime"].startswith("Expect about 10 s.")
    assert f"Stops {UNIT} on b. b gets a replica" in found["Standbys"]
    assert found["Not replicated"].startswith(f"Only the files in {site.first} move")
    assert found["Health check"] == f"If tcp://:80 fails, the cluster restarts {UNIT}."
    assert TOML not in output
    assert len(output.splitlines()) < 20
    assert (code, site.events) == (exits.REFUSED, [])


def test_plan_without_a_mirror_says_that_nothing_is_erased_or_stopped(site):
    found = rows(site.succeed(STATELESS))
    assert found["Erased"] == "Nothing is erased."
    assert found["Downtime"] == "These steps do not stop the service."
    assert "is not replicated" in found["Not replicated"]


def test_downtime_includes_the_test(site):
    assert "interrupts the service twice" in rows(site.succeed(f"{STATELESS} --test --dry-run"))["Downtime"]


@pytest.mark.parametrize(("typed", "code"), [("d\ny\n", 0), ("d\nn\n", 1), ("d\nd\ny\n", 1), ("d\n", 2)])
def test_details_are_shown_once_on_request_and_confirm_nothing(site, monkeypatch, capsys, typed, code):
    result, output, questions = answer(site, monkeypatch, capsys, typed)
    assert (result, bool(site.events)) == (code, code == exits.OK)
    assert output.count(f"{TOML}app-mirror]") == 1
    assert questions.count("Continue? [y/N] ") == 2


def test_dry_run_shows_every_line_of_the_json_plan(site):
    plan = json.loads(site.succeed(f"{MIRRORED} --dry-run --json"))
    output = site.succeed(f"{MIRRORED} --dry-run").lower()
    lines = "\n".join([plan["plan"], *(step["detail"] for step in plan["steps"])]).splitlines()
    assert [line for line in lines if line.removeprefix("Note: ").strip().lower() not in output] == []
    assert TOML in output


def test_plan_without_pending_steps_has_no_overview(site):
    site.succeed(STATELESS)
    assert "Erased" not in site.succeed(STATELESS)


def test_short_plan_omits_only_what_is_marked_as_a_detail(capsys):
    hidden = Sentence(message("step-guards"), "detail")
    detail = Paragraph("plain line", Paragraph(Sentence(message("step-mdadm")), hidden), toml="[table]")
    steps = [Step("one", tuple, detail=detail), Step("two", tuple, detail="plain detail")]
    overview.show("Plan:", steps, ["plain note", Sentence(message("note-listens")), hidden], is_full=False)
    output = capsys.readouterr().out
    expected = ["plain line", "mdadm", "plain detail", "Note: plain note", "pg_hba.conf"]
    assert [text for text in (*expected, hidden, "[table]") if text in output] == expected


def test_terminal_gets_lines_that_fit_and_unbroken_paths(monkeypatch, capsys):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "60")
    disks = [f"/dev/disk/by-id/nvme-volume-{number}" for number in range(4)]
    detail = Sentence(message("step-formats", disks=disks), "erased")
    overview.show("Plan:", [Step("mirror", tuple, detail=detail)], [], is_full=False)
    output = capsys.readouterr().out
    assert max(map(len, output.splitlines())) <= 60
    assert all(disk in output for disk in disks)


def test_console_has_the_same_topics():
    script = (Path(overview.__file__).parents[1] / "console/static/run.js").read_text()
    assert f"const TOPICS = {json.dumps(TOPICS)};" in script
    assert all(f"plan-{topic}" in texts().page for topic in TOPICS)
    lines = [to_line(Sentence(message("step-guards"), topic)) for topic in (*TOPICS, "detail")]
    assert [line.topic for line in lines] == [*TOPICS, ""]


@pytest.mark.parametrize(
    ("address", "owners", "is_advised"),
    [
        ("127.0.0.1", [WORKER], True),
        ("127.0.0.1", [UNIT], False),
        ("127.0.0.1", [UNIT, WORKER], False),
        ("127.0.0.1", ["unnamed.service"], False),
        ("127.0.0.2", [WORKER], False),
    ],
)
def test_plan_says_how_to_choose_the_named_unit_that_has_the_port(
    site, monkeypatch, address, owners, is_advised
):
    site.running.add(WORKER)
    monkeypatch.setattr(procfs, "is_in_units", lambda pid, units: pid == os.getpid() and units[0] in owners)
    with socket.create_server((address, 0)) as server:
        port = server.getsockname()[1]
        row = rows(site.succeed(f"protect app worker --check tcp://:{port}"))["Health check"]
    advice = f" Port {port} belongs to {WORKER}. To restart that unit instead, name it first."
    assert row == f"If tcp://:{port} fails, the cluster restarts {UNIT}." + advice * is_advised
    assert [keys["unit"] for keys in site.resources.values() if "health-check" in keys] == [UNIT]


@pytest.mark.parametrize(
    ("key", "effect"),
    [
        ("", "restarts"),
        ("local_recovery = false", "is not restarted"),
        ("max_recoveries = 0", "not restarted"),
    ],
)
def test_changed_check_states_the_effect_that_the_resource_configures(site, key, effect):
    site.succeed(STATELESS)
    site.agents.text = site.agents.text.replace("guard = true", f"guard = true\n{key}")
    assert effect in rows(site.succeed(f"{STATELESS} --check tcp://:80"))["Health check"]
