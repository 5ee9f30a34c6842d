"""Tests the record from which the console shows a guided command, and the state that the agent derives."""

import json
import re
from argparse import Namespace
from functools import partial

import pytest

from agent.api.reports.run_record import RECORD_VARIABLE
from agent.api.requests.hosts import ListRuns, Protect, StartPlan
from agent.cli.main import main
from agent.core.text.phrases import message
from agent.guided import recording
from agent.guided.hosts import detached, guided_runs, system
from agent.guided.hosts.run_records import load_record
from agent.guided.steps import Step, StepError, recording_failure, run_plan
from agent.i18n import LANGUAGES, texts
from agent.terminal import exits
from agent.terminal.sentences import Paragraph, Sentence, to_line
from agent.terminal.step_wording import TERMINAL_STEPS

APPLY = Namespace(dry_run=False, yes=True, json=False)


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "record.json"))
    return partial(load_record, tmp_path / "record.json")


def states(record):
    return {step.summary.text: step.state for step in record.steps}


def test_plan_is_plain_text_in_json_and_structured_in_the_record(read, capsys):
    stops = Sentence(message("step-stops", units=["app"], node="b"), "downtime", cli="Stops app on b.")
    detail = Paragraph(Paragraph(stops), "plain", toml="\n[table]\n")
    step = Step(Sentence(message("step-prepare", node="b")), tuple, detail=detail)
    note = Sentence(message("note-no-vip"), cli="see --vip.")
    run_plan("Protect:", [step], Namespace(dry_run=True, yes=False, json=True), notes=[note])
    row = {
        "summary": "b prepared",
        "mark": "+",
        "done": False,
        "detail": "Stops app on b.\nplain\n\n[table]\n",
    }
    assert json.loads(capsys.readouterr().out) == {"plan": "Note: see --vip.\nProtect:", "steps": [row]}
    record = read()
    assert (record.outcome, record.steps[0].toml) == ("planned", "[table]")
    assert [line.topic for line in record.steps[0].details] == ["downtime", ""]
    assert "--" not in record.notes[0].text
    assert record.steps[0].summary.text == "Prepare b as a standby"


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (StepError("cause", field="vip"), "failed"),
        (OSError("cause"), "failed"),
        (KeyboardInterrupt(), "interrupted"),
    ],
)
def test_failed_step_keeps_its_own_cause_and_the_rollback(read, error, outcome):
    def fail():
        assert states(read()) == {"old": "already-done", "a": "done", "b": "running", "c": "pending"}
        raise error

    steps = [Step("old", tuple, done=True), Step("a", tuple), Step("b", fail), Step("c", tuple)]
    with pytest.raises(StepError), recording_failure():
        run_plan("", steps, APPLY, roll_back=lambda: ["as before"])
    record = read()
    assert (record.outcome, states(record)["b"], record.result[0].text) == (outcome, "failed", "as before")
    assert record.failure.cause.text == (str(error) or "the command was interrupted")
    assert record.failure.field == getattr(error, "field", "")


def test_second_plan_follows_the_applied_steps(read):
    run_plan("", [Step("a", tuple), Step("b", tuple)], APPLY)
    run_plan("", [Step("a", tuple, done=True), Step("b", tuple), Step("c", tuple)], APPLY)
    assert [(step.summary.text, step.state) for step in read().steps] == [(name, "done") for name in "abc"]


def test_unwritable_record_fails_no_step(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "file/record.json"))
    applied = []
    run_plan("", [Step("a", partial(applied.append, "a"))], APPLY)
    assert applied == ["a"]


@pytest.mark.parametrize(
    ("options", "field"),
    [
        (["--name=-"], "name"),
        (["--backup-every=1"], "backup_every"),
        (["--vip=10.0.0.1", "--no-vip"], "no_vip"),
    ],
)
def test_argument_that_the_parser_rejects_is_named_by_its_field(read, options, field):
    with pytest.raises(SystemExit, match=str(exits.USAGE)):
        main(["protect", "app", *options])
    assert (read().outcome, read().failure.field, read().failure.is_malformed) == ("failed", field, True)


def test_sentence_embeds_another_and_survives_an_undecodable_name():
    inner = Sentence(message("step-sets-aside", own="/srv/\udcff", place="/b"))
    line = to_line(Sentence(message("step-on-node", node="b", line=inner)))
    assert line.text == "On b: Moves its own /srv/? to /b."
    assert "Moves" not in texts("ja").render(line.phrase)


@pytest.mark.parametrize("language", LANGUAGES)
def test_texts_for_the_form_name_no_option(language):
    catalogue = texts(language)
    families = ("guided-", "hint-", "mistake-", "note-", "protect-", "keep-address")
    named = {
        id_: text for id_, text in (catalogue.page | catalogue.phrase).items() if id_.startswith(families)
    }
    assert "hint-erase" in named
    assert [id_ for id_, text in named.items() if "--" in re.sub(r"`kage [^`]*`", "", text)] == []


def test_terminal_wording_has_the_placeholders_of_the_catalogue():
    for id_, text in TERMINAL_STEPS.items():
        assert set(re.findall(r"{\w+}", text)) == set(re.findall(r"{\w+}", texts().phrase[id_])), id_


def test_killed_run_follows_its_repetition_instead_of_its_exit_code(tmp_path, monkeypatch):
    running = set()
    monkeypatch.setattr(detached, "STATE_DIR", tmp_path)
    monkeypatch.setattr(detached, "RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(detached, "start", lambda *_: None)
    monkeypatch.setattr(system, "is_running", running.__contains__)
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "guided-plan/record.json"))
    guided_runs.execute(StartPlan(hierarchy="any", id="1", user="u", command=Protect(units=["a"])), tmp_path)
    recording.record_repetition("resume.service")
    (tmp_path / "guided-plan/kage.code").write_text("137\n")

    def state():
        return guided_runs.execute(ListRuns(hierarchy="any"), tmp_path)[0].state

    assert state() == "interrupted"
    running.add("resume.service")
    assert state() == "running"
    recording.record_result(["healthy"], [], [])
    assert state() == "done"


def test_running_applications_begin_with_the_operators_own(monkeypatch):
    units = {
        "cron": ("running", "/lib"),
        "nginx": ("running", "/lib"),
        "setup": ("exited", "/etc"),
        "shop": ("running", "/etc"),
        "ssh": ("running", "/lib"),
    }
    blocks = (
        f"Id={name}.service\nSubState={sub}\nFragmentPath={top}/x" for name, (sub, top) in units.items()
    )
    monkeypatch.setattr(system, "systemctl", lambda *_: "\n\n".join(blocks))
    assert system.list_running_services() == ["shop.service", "nginx.service"]
