"""Tests how `kage protect` offers and sets the key `follow`."""

import tomllib

import msgspec
import pytest

from agent.api.requests.hosts import Protect
from agent.cli.parser import parse_arguments
from agent.guided.hosts import guided_runs
from agent.protect import tables
from agent.protect.standbys import following
from tests.protect.protect_options import parse_protect

LIVE = "/etc/letsencrypt/live/shop/**"


class FakeCluster:
    def __init__(self, folder, arguments):
        (folder / "key").write_text("-----BEGIN PRIVATE KEY-----")
        (folder / "password").write_text("secret")
        self.options = parse_protect("app", *arguments)
        self.text = f'[hierarchy.app]\nuses = ["{LIVE}", "{folder}/key", "{folder}/password"]\n'

    def hierarchy(self, name):
        return tomllib.loads(self.text)["hierarchy"][name]

    def change(self, edit):
        self.text = edit(self.text)


def test_option_sets_the_key_and_names_only_the_credentials(tmp_path):
    cluster = FakeCluster(tmp_path, ["--yes", "--follow"])
    (step,) = following.plan_steps(cluster, "app")
    step.apply()
    table = cluster.hierarchy("app")
    assert (step.done, table["follow"], table["compare"]) == (False, True, [LIVE, f"{tmp_path}/key"])
    assert following.plan_steps(cluster, "app")[0].done


@pytest.mark.parametrize(("arguments", "follows"), [([], True), (["--no-follow"], False)])
def test_only_the_negative_option_turns_the_key_off(tmp_path, arguments, follows):
    cluster = FakeCluster(tmp_path, ["--yes", *arguments])
    cluster.text += "follow = true\n"
    for step in following.plan_steps(cluster, "app"):
        assert not step.done
        step.apply()
    assert cluster.hierarchy("app")["follow"] is follows
    assert following.plan_steps(cluster, "app") == []
    assert tables.command_line(cluster.options).split() == ["kage", "protect", "app", *arguments]


@pytest.mark.parametrize(
    ("arguments", "answer", "follows"),
    [([], "y", True), ([], "", False), (["--yes"], "y", False), (["--no-follow"], "y", False)],
)
def test_only_an_answer_on_a_terminal_sets_the_key_without_the_option(
    tmp_path, monkeypatch, arguments, answer, follows
):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(following, "read_line", lambda: answer)
    cluster = FakeCluster(tmp_path, arguments)
    assert following.plan_steps(cluster, "app") == []
    following.offer(cluster, "app")
    assert cluster.hierarchy("app").get("follow", False) is follows


def test_console_passes_the_option_only_if_it_is_chosen():
    options = parse_arguments(guided_runs.build_arguments(Protect(units=["app"], follow=True)))
    assert tables.command_line(options) == "kage protect app --follow"
    assert parse_arguments(guided_runs.build_arguments(Protect(units=["app"], follow=False))).follow is None
    assert b"follow" not in msgspec.json.encode(Protect(units=["app"]))
