"""Tests how a repeated `kage protect` changes the health check of a protected unit."""

import tomllib
from types import SimpleNamespace

import pytest

from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.clients import health_check

RESOURCE = '[hierarchy.app.resource.web]\nkit = "systemd"\nunit = "app.service"\n'


class FakeCluster:
    def __init__(self, check, owner="a"):
        self.text = RESOURCE + check
        self.owner = owner

    @property
    def table(self):
        return tomllib.loads(self.text)["hierarchy"]["app"]["resource"]["web"]

    def resources(self, kit, of):
        return [("app", "web", self.table)]

    def view(self, name):
        return SimpleNamespace(owner=self.owner)

    def change(self, edit):
        self.text = edit(self.text)

    def plan(self, url, unit="app.service"):
        self.options = SimpleNamespace(check=url)
        return health_check.plan_steps(self, "app", unit, url and tables.parse_check(url))


@pytest.mark.parametrize(
    ("check", "url"),
    [
        ('health-check = { check = "http", port = 8000, path = "/", fall = 5 }', "http://:8000"),
        ('health-check = { address = "127.0.0.1", expect = "up" }', "http://localhost/"),
        ('health-check = { check = "tcp", port = 1 }', None),
    ],
)
def test_tuned_or_respelled_check_needs_no_step(check, url):
    assert FakeCluster(check, owner=None).plan(url) == []


@pytest.mark.parametrize(
    ("check", "url", "expected"),
    [
        ("", "tcp://:1", {"check": "tcp", "port": 1}),
        (
            'health-check = { port = 1, expect = "up" }',
            "http://:2/a",
            {"check": "http", "port": 2, "path": "/a", "expect": "up"},
        ),
        (
            '[hierarchy.app.resource.web.health-check]\npath = "/"\nexpect = "up"\nfall = 5\n',
            "tcp://:1",
            {"check": "tcp", "port": 1, "fall": 5},
        ),
        ('health-check.command = ["/bin/true"]\n', "tcp://:1", {"check": "tcp", "port": 1}),
    ],
)
def test_changed_check_converges_and_keeps_the_keys_that_still_apply(check, url, expected):
    cluster = FakeCluster(check)
    (step,) = cluster.plan(url)
    step.apply()
    assert (cluster.table["health-check"], cluster.plan(url)) == (expected, [])


def test_new_unit_needs_no_step():
    assert FakeCluster("").plan("tcp://:1", unit="other.service") == []


def test_check_of_a_stopped_hierarchy_is_not_changed_untried():
    with pytest.raises(StepError, match="cannot be tried"):
        FakeCluster("", owner=None).plan("tcp://:1")
