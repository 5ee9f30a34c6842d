"""Tests which cron jobs and timers would use a hierarchy's data on a standby."""

# ruff: noqa: F811 (the fixture)
import asyncio
import hashlib
import random
import re
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.guided.hosts import system
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.findings import sort_findings
from agent.readiness.jobs import schedules, shell
from agent.readiness.jobs.finder import JobFinder
from agent.readiness.jobs.trace import HostView, Subject, Trace, trace_job
from tests.readiness.jobs.host import DATA, JobHost, host, make_config  # noqa: F401

SCRIPTS = {
    "copy": "#!/bin/sh\n# mountpoint -q DATA || exit\nrsync -a --delete DATA/ /nas",
    "outer": "#!/bin/bash\nusage() { exit 1; }\ncase $1 in -h) exit;; esac\n[ -d /nas ] || exit\nROOT/copy",
    "plain": "tar c DATA",
    "settings": "SOURCE=DATA",
    "sourcing": '#!/bin/sh\n. ROOT/settings\ntar c "${SOURCE}"',
    "copy.py": "import shutil\nshutil.copytree('DATA', '/nas')",
    "trapping": "#!/bin/sh\nfinish() { tar c DATA; }\ntrap finish EXIT",
    "document": "#!/bin/sh\nsftp nas <<END\nexit\ndon't\nEND\ntar c DATA",
    "busy": "#!/bin/sh\nlog() { :; }\ncopy() { tar c DATA; }\n" + "log\n" * shell.MAX_CALLS + "copy",
    "deep": "#!/bin/sh\nf0() { :; tar c DATA; }\n"
    + "".join(f"f{number + 1}() {{ :; f{number}; }}\n" for number in range(shell.MAX_DEPTH))
    + f"f{shell.MAX_DEPTH}",
    "repeating": "#!/bin/sh\n" + "ROOT/commented\n" * 200,
    "late": "#!/bin/sh\ntar c DATA\nmountpoint -q DATA || exit",
    "ignoring": "#!/bin/sh\nmountpoint -q DATA\ntar c DATA",
    "commented": "#!/bin/sh\n# tar c DATA\ntrue # DATA",
    "guarded": '#!/bin/sh\nD=DATA\ncopy() { tar c $D "$@"; }\nmountpoint -q "$D" || { echo; exit 0; }\ncopy',
    "strict": "#!/bin/bash\nset -euo pipefail\nkage is-active shop\ntar c DATA",
    "dying": "#!/bin/sh\ndie() { exit 1; }\nif ! mountpoint -q DATA\nthen\n die\nfi\ntar c DATA",
    "is-owner": "#!/bin/sh\nexec_path=1\nkage is-active shop",
    "recursive": "#!/bin/sh\nf() { f; f; }\nf\nROOT/recursive",
}
UNGUARDED = """
rsync -a --delete DATA/ /nas/
tar c "DATA"|gzip >/nas/$(date +\\%F)
cat >DATA/file%input
tool --source=DATA
tar -CDATA -c .
tar c /srv//www/./shop
tar c /srv/w*/sho?
rsync -a --delete /srv/www/ /nas/
tar -C /srv/www -c shop
cd /srv/www && find shop -delete
tar c $BASE/shop
tar c ROOT/link/uploads
ROOT/copy
nice flock /run/lock/copy ROOT/outer
copy
cd ROOT && ./copy
sh ROOT/plain
ROOT/sourcing
python3 ROOT/copy.py
ROOT/trapping
ROOT/document
ROOT/late
ROOT/busy
ROOT/deep
ROOT/ignoring
su app -c 'ROOT/copy now'
ROOT/guarded; tar c DATA
mountpoint -q DATA && true; tar c DATA
mountpoint -q DATA && true || tar c DATA
mountpoint -q DATA || tar c DATA
! mountpoint -q DATA && tar c DATA
(mountpoint -q DATA || exit); tar c DATA
mountpoint -q /nas && tar c DATA
echo mountpoint DATA && tar c DATA
findmnt -T DATA && tar c DATA
kage is-active other && tar c DATA
"""
HARMLESS = """
tar c DATA2 DATA.old DATA-old /oldDATA /srv/www/other
curl http://localhostDATA
true # tar c DATA
df /srv/www /srv/*
restic backup / /var/lib
rsync -a --exclude DATA --delete /srv/ /nas/
tar c --exclude=DATA/* /srv
tar -C /srv/www -c other
find / -path DATA -prune -o -name core
PRUNEPATHS="/tmp DATA" updatedb
updatedb --prunepaths '/tmp DATA'
ROOT/commented
ROOT/recursive
ROOT/repeating
ROOT/guarded DATA/uploads
ROOT/strict
ROOT/dying
ROOT/is-owner && tar c DATA
/usr/bin/kage is-active shop && (tar c DATA; echo ended) >>/root/log
mountpoint -q DATA/ && { tar c DATA; ls DATA; } 2>&1 | logger
mountpoint -q DATA && tar c DATA | gzip && ls DATA
if mountpoint -q DATA; then tar c DATA; fi
flock /run/lock/copy -c 'mountpoint -q DATA && tar c DATA'
systemctl is-active -q web && tar c DATA
"""


def find_names(host: JobHost, *accepted: Path) -> list[str]:
    return [job.name.removeprefix(f"{host.root}/") for job in host.find(*accepted)]


@pytest.mark.parametrize(("commands", "is_found"), [(UNGUARDED, True), (HARMLESS, False)], ids=["yes", "no"])
def test_command_is_found_if_a_standby_would_reach_the_data(
    host: JobHost, commands: str, *, is_found: bool
) -> None:
    for name, text in SCRIPTS.items():
        host.write(name, text)
    (host.root / "link").symlink_to(DATA)
    lines = commands.strip().split("\n")
    host.write(
        "etc/cron.d/job", "PATH=ROOT\nBASE = /srv/www\n" + "\n".join(f"@daily root {line}" for line in lines)
    )
    subject = Subject(name="shop", directories=[DATA], mount_points=[DATA], units=["web.service"])
    jobs = zip(lines, schedules.list_cron_jobs(), strict=True)
    view = HostView()
    assert [line for line, job in jobs if bool(trace_job(job, subject, (), view).mentions) != is_found] == []


def test_every_table_and_periodic_script_that_cron_runs_is_searched(host: JobHost) -> None:
    host.write("etc/debian_version", "12")
    host.write("etc/anacrontab", "1 5 backup tar c DATA")
    host.write("etc/crontab", "SOURCE=DATA\n# 0 1 * * * root tar c DATA\n*/5 1 * * mon-fri root tar c DATA")
    host.write("var/spool/cron/alice", "@reboot tar c DATA")
    host.write("var/spool/cron/crontabs/bob", "MAILTO=bob\n0 1 * * * tar c DATA")
    host.write("etc/cron.weekly/backup", "#!/bin/sh\ntar c DATA")
    host.write("etc/cron.daily/off", "#!/bin/sh\ntar c DATA").chmod(0o644)
    for name in ("job.disabled", "job~", ".job"):
        host.write(f"etc/cron.d/{name}", "@daily root tar c DATA")
    assert find_names(host) == [
        "etc/anacrontab:1",
        "etc/crontab:3",
        "var/spool/cron/alice:1",
        "var/spool/cron/crontabs/bob:2",
        "etc/cron.weekly/backup",
    ]


def test_guard_that_only_root_can_run_is_replaced_for_another_user(host: JobHost) -> None:
    host.write("etc/cron.d/job", "@daily app kage is-active shop && tar c DATA")
    (job,) = host.find()
    assert job.guarded_line == f"@daily app /bin/findmnt -M {DATA} >/dev/null || exit 0; tar c {DATA}"


def test_job_is_accepted_by_its_file_or_by_its_script(host: JobHost) -> None:
    script = host.write("copy", SCRIPTS["copy"])
    table = host.write("etc/cron.d/job", "@daily root ROOT/copy\n@daily root tar c DATA")
    assert find_names(host, script) == ["etc/cron.d/job:2"]
    assert find_names(host, table) == []


@pytest.mark.parametrize(
    ("command", "is_modified", "is_found"),
    [
        ("cd DATA; find cache -delete", False, False),
        ("cd DATA", True, True),
        ("rsync DATA /nas", False, True),
    ],
)
def test_packaged_job_is_exempt_unless_it_is_modified_or_copies(
    host: JobHost, monkeypatch: pytest.MonkeyPatch, command: str, *, is_modified: bool, is_found: bool
) -> None:
    path = host.write("etc/cron.daily/wiki", f"#!/bin/sh\n{command}")
    digest = hashlib.sha256(path.read_bytes() + b"x" * is_modified).hexdigest()
    monkeypatch.setattr(PackageDatabase, "owners", AsyncMock(return_value={str(path): "wiki"}))
    monkeypatch.setattr(PackageDatabase, "digests", AsyncMock(return_value={str(path): digest}))
    assert bool(host.find()) == is_found


def show_command(arguments: str, ignores_errors: str = "no") -> str:
    return f"{{ path=program ; argv[]={arguments} ; ignore_errors={ignores_errors} ; pid=0 }}"


@pytest.mark.parametrize(
    ("name", "timer", "service", "is_found"),
    [
        ("copy", {}, {}, True),
        ("copy", {}, {"ExecStart": show_command("/bin/true"), "WorkingDirectory": DATA}, True),
        ("copy", {}, {"ExecStart": show_command("/bin/true"), "Environment": f"SOURCE={DATA}"}, True),
        ("copy", {}, {"ExecStartPre": show_command(f"mountpoint {DATA}", "yes")}, True),
        ("copy", {"PartOf": "kagemusha-active@other.target"}, {}, True),
        ("copy", {}, {"ExecStart": show_command("/sbin/fstrim --listed-in /etc/fstab")}, False),
        ("copy", {}, {"ExecStart": show_command(f"/bin/sh -c mountpoint {DATA} && tar c {DATA}")}, False),
        ("own", {}, {}, False),
        ("copy", {"ActiveState": "inactive"}, {}, False),
        ("copy", {"PartOf": "kagemusha-active@shop.target"}, {}, False),
        ("copy", {}, {"Requisite": "web.service"}, False),
        ("copy", {}, {"ExecCondition": show_command("/usr/bin/kage is-active shop"), "User": "app"}, False),
    ],
)
def test_timer_is_found_unless_it_runs_only_on_the_owner(
    host: JobHost, name: str, timer: dict[str, str], service: dict[str, str], *, is_found: bool
) -> None:
    host.units[f"{name}.timer"] = {
        "ActiveState": "active",
        "Triggers": "job.service",
        "FragmentPath": "/t",
    } | timer
    host.units["job.service"] = {"ExecStart": show_command(f"/bin/tar c {DATA}")} | service
    assert find_names(host) == [f"{name}.timer"] * is_found


def test_printed_setting_guards_a_timer(host: JobHost) -> None:
    host.units["copy.timer"] = {"ActiveState": "active", "Triggers": "job.service", "FragmentPath": "/t"}
    host.units["job.service"] = {"ExecStart": show_command(f"/bin/tar c {DATA}")}
    (job,) = host.find()
    host.units["job.service"]["DropInPaths"] = str(host.write("override.conf", f"[Unit]\n{job.guard}\n"))
    assert host.find() == []


def test_timer_of_a_lingering_user_is_found(host: JobHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "find_home", lambda user: str(host.root / user))
    host.write("alice/.config/systemd/user/timers.target.wants/copy.timer", "")
    host.write("alice/.config/systemd/user/copy.service", "[Service]\nExecStart=%h/copy")
    host.write("alice/copy", SCRIPTS["copy"])
    assert host.find() == []
    host.write("var/lib/systemd/linger/alice", "")
    (job,) = host.find()
    host.write("alice/.config/systemd/user/copy.service.d/override.conf", f"[Unit]\n{job.guard}\n")
    assert host.find() == []


def test_trace_touches_neither_the_data_nor_a_share(host: JobHost, monkeypatch: pytest.MonkeyPatch) -> None:
    read = list[Path]()
    readlink = Path.readlink
    monkeypatch.setattr(Path, "readlink", lambda path: read.append(path) or readlink(path))
    monkeypatch.setattr(
        "agent.system.files.user_paths.read_bytes", lambda path, _: read.append(Path(path)) or b""
    )
    job = schedules.Job(kind="cron", file="/job", user="root", command=f"{DATA}/run.sh /nas/backup/x")
    subject = Subject(name="shop", directories=[DATA], mount_points=[DATA], units=[])
    assert trace_job(job, subject, {"/nas"}, HostView()).mentions
    assert [path for path in read if path.is_relative_to(DATA) or path.is_relative_to("/nas")] == []


def test_search_reads_each_path_once(host: JobHost, monkeypatch: pytest.MonkeyPatch) -> None:
    host.write("etc/cron.daily/chatty", "#!/bin/sh\nlog() { echo /var/log/job; }\n" + "log\n" * 20)
    read = list[Path]()
    readlink = Path.readlink
    monkeypatch.setattr(Path, "readlink", lambda path: read.append(path) or readlink(path))
    assert host.find() == []
    assert read.count(Path("/var/log/job")) == 1


def test_search_is_repeated_only_after_a_job_script_or_link_has_changed(host: JobHost) -> None:
    finder = JobFinder(system.run_async)
    subject = Subject(name="shop", directories=[DATA], mount_points=[DATA], units=[])

    async def is_found() -> bool:
        traces = await finder.trace_all(subject)
        assert await finder.trace_all(subject) is traces
        return any(trace.mentions for _, trace in traces)

    async def change_host() -> None:
        host.write("etc/cron.d/job", "@daily root ROOT/copy /proc/self/status")
        assert not await is_found()
        host.write("copy", "#!/bin/sh\ntar c DATA")
        assert await is_found()
        host.write("copy", "#!/bin/sh\ntar c ROOT/link")
        assert not await is_found()
        (host.root / "link").symlink_to(DATA)
        assert await is_found()
        host.write("etc/cron.d/job", "@daily root true")
        assert not await is_found()

    asyncio.run(change_host())


@pytest.mark.parametrize("bound", ["MAX_SCRIPTS", "MAX_NESTING", "MAX_CHARACTERS", "MAX_FILE_BYTES"])
def test_job_beyond_a_bound_makes_the_readiness_unknown_until_it_is_guarded_or_accepted(
    host: JobHost, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    host.write("copy", SCRIPTS["copy"])
    host.write("outer", SCRIPTS["outer"])
    table = host.write("etc/cron.d/job", "@daily root ROOT/outer")
    monkeypatch.setattr(f"agent.readiness.jobs.trace.{bound}", 1)

    hazards = asyncio.run(JobFinder(system.run_async).find_hazards(make_config(), "a", "shop"))
    findings = sort_findings((), hazards, redact=str)
    assert findings.is_compared  # The doubt prevents no return.
    assert (findings.problems, len(findings.doubts)) == ([], 1)
    assert f"--accept {table}" in findings.doubts[0]
    assert host.find(table) == []
    if bound != "MAX_CHARACTERS":  # That bound is too low even for the guard.
        table.write_text(host.find()[0].guarded_line)
        assert host.find() == []


def test_search_outlasts_a_trace_that_a_busy_host_has_delayed(
    host: JobHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.write("etc/cron.d/job", "@daily root tar c DATA")

    async def find_slowly() -> list[str]:
        loop = asyncio.get_running_loop()
        clock = loop.time

        def delay(*arguments: Any) -> Trace:
            monkeypatch.setattr(loop, "time", lambda: clock() + 60)
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), loop).result()
            return trace_job(*arguments)

        monkeypatch.setattr("agent.readiness.jobs.finder.trace_job", delay)
        subject = Subject(name="shop", directories=[DATA], mount_points=[DATA], units=[])
        return [job.file for job in await JobFinder(system.run_async).find_unguarded(subject, ())]

    assert asyncio.run(find_slowly()) == [str(host.root / "etc/cron.d/job")]


def test_interpreter_ends_on_any_text() -> None:
    pieces = [
        *re.findall(r"\S+", "a f ; ;; & && || | ( ) { } ! if then elif else fi for do done $( ` <"),
        "\n",
    ]
    generator = random.Random(0)
    for _ in range(500):
        text = " ".join(generator.choices(pieces, k=generator.randrange(40)))
        assert shell.interpret(text, lambda _words: shell.ANY) <= shell.ANY, text
    for opening in ("( ", "{ ", "if ", "do ", "! ", "for ", "f() "):
        assert shell.interpret(opening * 3_000, lambda _words: shell.ANY) <= shell.ANY
