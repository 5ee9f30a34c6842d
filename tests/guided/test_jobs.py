"""Tests what `kage doctor`, the upgrade plan and `kage unprotect` report about this host's jobs."""

# ruff: noqa: F811 (the fixture)
import os
import pwd
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.guided import jobs
from agent.readiness.jobs import schedules
from agent.readiness.jobs.finder import describe_subject
from agent.readiness.jobs.trace import Subject
from agent.system.processes import procfs
from tests.readiness.jobs.host import JobHost, host, make_config  # noqa: F401

A = NodeId("a")
BACKUP = "@daily root rsync -a --delete DATA/ /nas --password=hunter2"


@pytest.mark.parametrize(("nodes", "count"), [('["a", "b"]', 1), ('["a"]', 0), ('["b"]', 0)])
def test_job_is_a_problem_only_on_a_node_that_shares_the_hierarchy(
    host: JobHost, nodes: str, count: int
) -> None:
    table = host.write("etc/cron.d/backup", BACKUP)
    findings = list(jobs.find_job_problems(make_config(nodes), A))
    assert [f"{table}:1 on a" in finding.problem for finding in findings] == [True] * count
    assert "hunter2" not in repr(findings)
    assert list(jobs.find_job_problems(make_config(nodes, f'may_differ = ["{table}"]'), A)) == []


def test_failed_search_is_reported(host: JobHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "list_cron_jobs", Mock(side_effect=PermissionError("no access")))
    (finding,) = jobs.find_job_problems(make_config(), A)
    assert finding.problem == "the jobs of a cannot be checked: no access"


@pytest.mark.parametrize(
    ("line", "is_noted"),
    [
        ("app send-invoices --password=hunter2", True),
        ("root php /var/www/code/cron.php", True),
        ("root php /var/www/other/cron.php", False),
        ("app mountpoint -q DATA && send-invoices", False),
        ("app tar c DATA", False),  # This job is a problem instead.
    ],
)
def test_job_of_the_services_user_or_code_gets_a_note(host: JobHost, line: str, *, is_noted: bool) -> None:
    table = host.write("etc/cron.d/job", f"@daily {line}")
    notes = list(jobs.describe_configured_jobs(make_config(), A))
    assert [f"{table}:1" in note and "hunter2" not in note for note in notes] == [True] * is_noted


@pytest.mark.parametrize("sign", ["process", "data"])
@pytest.mark.parametrize(("user", "count"), [("www-data", 1), ("root", 0), ("nobody", 0)])
def test_user_of_a_worker_or_of_the_data_counts_unless_the_whole_host_shares_it(
    host: JobHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sign: str, user: str, count: int
) -> None:
    host.write("etc/cron.d/job", f"@daily {user} send-invoices")
    monkeypatch.setattr(pwd, "getpwuid", lambda _: SimpleNamespace(pw_name=user))
    if sign == "process":
        monkeypatch.setattr(procfs, "list_pids", lambda: [os.getpid()])
        monkeypatch.setattr(procfs, "read_cgroups", lambda _: {"": "/system.slice/web.service"})
    data = [str(tmp_path)] if sign == "data" else []
    subject = Subject(name="shop", directories=data, mount_points=data, units=["web.service"])
    assert len(jobs.describe_related_jobs(subject, [], [])) == count


def test_unprotect_names_the_jobs_whose_guard_would_skip_them_for_ever(host: JobHost) -> None:
    table = host.write("etc/cron.d/job", f"{BACKUP}\n@daily app findmnt -M DATA || exit 0; tar c DATA")
    (note,) = jobs.describe_guarded_jobs(describe_subject(make_config(), HierarchyId("shop"), A))
    assert note.endswith(f": {table}:2.")
