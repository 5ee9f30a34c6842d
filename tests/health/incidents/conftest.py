"""The pager, and a voter of the previous release."""

import json
import subprocess
import sys
from contextlib import ExitStack

import msgspec
import pytest
from msgspec.structs import replace

from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from agent.health.incidents import reporter
from agent.notify import notifier
from agent.notify.incident import Announcement
from agent.server.views.facade import Facade
from agent.storage.notice_log import encode_notice
from tests.health.incidents.test_incidents import Pager
from tests.released.checkout import PREVIOUS_RELEASE, ROOT, release_environment


@pytest.fixture
def pager(monkeypatch):
    pager = Pager()
    monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: pager)
    return pager


@pytest.fixture
def released_voter(monkeypatch):
    """Return a function that lets that release decide about a node's incidents, and returns their texts."""

    def install(node):
        argv = [sys.executable, "-P", ROOT / "tests/released/incident_voter.py"]
        environment = release_environment(PREVIOUS_RELEASE)
        voter = stack.enter_context(
            subprocess.Popen(argv, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        said = []
        current = reporter.IncidentTracker
        real_status = Facade.status

        def call(*arguments):
            voter.stdin.write(msgspec.json.encode(arguments) + b"\n")
            voter.stdin.flush()
            return json.loads(voter.stdout.readline())

        class OldTracker:
            is_quiet = False
            awaits_resolution = False

            def update(self, status, _observations, events, now, conditions=()):
                call("update", status, [encode_notice(event).decode() for event in events], now)

            def due(self):
                due = call("due")
                said.extend(text for _, text in due)
                return [msgspec.convert(item, Announcement) for item, _ in due]

            def enter(self, node, announcement):
                call("enter", node, announcement)

        def create(ledger, status, start_time, *, same_boot):
            if status.node != node:
                return current(ledger, status, start_time, same_boot=same_boot)
            call("start", status, start_time)
            return OldTracker()

        monkeypatch.setattr(reporter, "IncidentTracker", create)
        monkeypatch.setattr(
            Facade,
            "status",
            lambda facade, **options: replace(
                real_status(facade, **options), protocol_version=OLDEST_SUPPORTED_VERSION
            ),
        )
        return said

    with ExitStack() as stack:
        yield install
