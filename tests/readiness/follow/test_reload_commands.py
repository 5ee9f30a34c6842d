"""Tests which commands of a unit's reload count as a test of its settings, and when such a reload has run."""

import os
import random
from unittest.mock import AsyncMock

import pytest

from agent.readiness.follow import loads, reload_commands
from agent.system.systemd.unit_properties import Command
from tests.support.waiting import on_loop

SIGNAL = "/bin/kill -HUP $MAINPID"


def counts(*lines):
    commands = [Command(line.lstrip("-").split()[0], line.lstrip("-"), line[0] == "-") for line in lines]
    return reload_commands.tests_settings(commands, {"app"})


@pytest.mark.parametrize(
    "line",
    [
        "/usr/sbin/app $OPTIONS -Cxm -lstdout",
        "/usr/sbin/app -Ws -f $CONFIG -c -q $EXTRAOPTS",
        "/usr/sbin/app -t",
        "/usr/sbin/app -tt -f /etc/app.conf",
        "/usr/sbin/unbound-checkconf",
        "/usr/bin/promtool check config /etc/prometheus/prometheus.yml",
        "/usr/bin/testparm -s",
        "/usr/bin/python3 /opt/shop/serve.py --check-config",
        "/bin/sh -c /usr/sbin/app -t >/dev/null && kill -HUP $MAINPID",
        "/bin/sh -ec /usr/sbin/app -t; kill -HUP $MAINPID",
        "/usr/bin/env bash -lc /usr/sbin/app -t && kill -HUP $MAINPID",
        "/bin/bash -eo pipefail -c /usr/sbin/app -t; kill -HUP $MAINPID",
        "/bin/su app -c /opt/app --check 2>&1",
    ],
)
def test_reload_with_a_test_counts(line):
    assert counts(line, SIGNAL)


@pytest.mark.parametrize(
    "line",
    [
        SIGNAL,
        "/bin/true",
        "-/usr/sbin/app -t",
        "/usr/sbin/app reload",
        "/usr/sbin/app -c /etc/app.conf reload",
        "/usr/sbin/app -t 30 --env test reload",
        "/usr/sbin/app exec -t -i web kill -HUP 1",
        "/usr/bin/test -f /run/app.pid",
        "/usr/bin/pkill -c -HUP app",
        "/usr/bin/logger validate",
        "/usr/bin/sha256sum --check /opt/sums",
        "/sbin/start-stop-daemon --stop --test --exec /usr/sbin/app",
        "/opt/validate/healthcheck",
        "/bin/sh -c /usr/sbin/app -t; kill -HUP $MAINPID",
        "/bin/sh -c /usr/sbin/app -t | logger && kill -HUP $MAINPID",
        "/bin/sh -c /usr/sbin/app -t && kill -HUP $MAINPID || true",
        "/bin/sh -c exit 1",
        "/bin/bash -lc /opt/app --check && kill -HUP $MAINPID || true",
        "/bin/bash -o pipefail -c /opt/app --check --quiet; kill -HUP $MAINPID",
        "/bin/su app -c /opt/app --check --quiet; kill -HUP $MAINPID",
    ],
)
def test_reload_that_succeeds_with_a_typo_does_not_count(line):
    assert not counts(line, SIGNAL)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (
            'if ! "$DAEMON" daemon --validate >"$OUT"; then\n exit 1\nfi\nkill -HUP $pid\nexit 0',
            True,
        ),
        ("set -e\napp -t\nkill -HUP $1", True),
        ("app -t || echo Failed\nkill -HUP $1", False),
        ('case $1 in\nconfigtest) app -t || exit 1;;\nreload) kill -HUP "$pid";;\nesac', False),
        ('[ -z "$SKIP" ] || exit 0\napp -t || exit 1\nkill -HUP $1', False),
    ],
)
def test_script_counts_only_if_a_failed_test_fails_it(tmp_path, script, expected):
    path = tmp_path / "reload"
    path.write_text(f"#!/bin/sh\n{script}\n")
    assert counts(str(path)) == expected


@pytest.mark.parametrize("seed", range(5))
def test_random_script_without_a_test_never_counts(seed):
    words = [
        "kill",
        "app",
        "reload",
        "&&",
        "||",
        ";",
        "|",
        "!",
        "if",
        "then",
        "fi",
        "exit",
        "1",
        "(",
        ")",
        '"',
        "set -e",
    ]
    generator = random.Random(seed)
    for _ in range(200):
        assert not counts("/bin/sh -c " + " ".join(generator.choices(words, k=generator.randint(1, 12))))


@pytest.mark.parametrize(
    ("step", "started", "reloaded_at", "expected"),
    [
        ("-t", "Thu 1970-01-01 00:01:40 UTC", 100.5, 100.5),
        ("-t", "Thu 1970-01-01 00:01:40 UTC", 130.0, 101.0),  # The test is slow, or a signal has followed.
        ("-t", "Thu 1970-01-01 00:01:40 UTC", 0.0, 0.0),  # The reload has failed.
        ("-t", "n/a", 130.0, 0.0),  # Only a signal has caused the reload.
        ("reload", "Thu 1970-01-01 00:01:40 UTC", 100.5, None),
    ],
)
@on_loop
async def test_reload_counts_from_the_start_of_its_test(step, started, reloaded_at, expected):
    command = (
        "{{ path=/usr/sbin/app ; argv[]=/usr/sbin/app {} ; ignore_errors=no ; start_time=[{}] ; pid=0 }}"
    )
    output = f"ExecStart={command.format('', 'n/a')}\nExecReload={command.format(step, started)}\n"
    instance = loads.Instance(main_pid=os.getpid(), reloaded_at=reloaded_at, unit="app.service")
    reload = await loads.find_reload(AsyncMock(return_value=output), instance, 50.0)
    assert (reload and reload.at) == expected
