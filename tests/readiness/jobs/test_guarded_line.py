"""Runs the printed guards as an ordinary user, with and without the mount, on a host that has no agent."""

# ruff: noqa: F811 (the fixture)
import re
import subprocess

import pytest

from tests.readiness.jobs.host import JobHost, host  # noqa: F401
from tests.support.capabilities import MOUNTS, needs, program

pytestmark = needs(MOUNTS, program("setpriv"))

DATA = "/mnt/private/100% shop"  # The job's user cannot even search the parent.
COMMAND = r"echo '/mnt/private/100\% shop' && false || echo b | tr b B; echo 5\%; cat%input # text"
OUTPUT = f"{DATA}\nB\n5%\ninput # text"


def run_as_nobody(script: str, stdin: str, *, is_mounted: bool) -> str:
    setup = 'mount -t tmpfs none /mnt && mkdir -m 700 /mnt/private && mkdir "$0" /mnt/copy'
    setup += ' && mount --bind /mnt/copy "$0"' if is_mounted else ""
    job = 'setpriv --reuid 65534 --regid 65534 --clear-groups env -i PATH=/usr/bin:/bin sh -c "$1"'
    command = ["unshare", "--mount", "sh", "-c", f"{setup} && {job}", DATA, script]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=True, timeout=30)
    assert done.stderr == "", "cron would mail this"
    return done.stdout


@pytest.mark.parametrize("is_owner", [True, False], ids=["owner", "standby"])
def test_guarded_line_runs_whole_on_the_owner_and_not_at_all_on_a_standby(
    host: JobHost, *, is_owner: bool
) -> None:
    host.write("etc/cron.d/job", f"@daily nobody {COMMAND}")
    (job,) = host.find(data=DATA)
    # crontab(5): the standard input begins at the first "%" without a backslash.
    command, stdin = re.split(r"(?<!\\)%", job.guarded_line.removeprefix("@daily nobody "), maxsplit=1)
    assert run_as_nobody(command.replace("\\%", "%"), stdin, is_mounted=is_owner) == OUTPUT * is_owner
    host.write("etc/cron.d/job", job.guarded_line)
    assert host.find(data=DATA) == []


@pytest.mark.parametrize("is_owner", [True, False], ids=["owner", "standby"])
def test_guarded_script_runs_only_on_the_owner(host: JobHost, *, is_owner: bool) -> None:
    host.write("etc/cron.daily/job", f"#!/bin/sh -e\necho '{DATA}'")
    (job,) = host.find(data=DATA)
    script = host.write("etc/cron.daily/job", f"#!/bin/sh -e\n{job.guard}\necho '{DATA}'")
    assert run_as_nobody(script.read_text(), "", is_mounted=is_owner) == f"{DATA}\n" * is_owner
    assert host.find(data=DATA) == []
