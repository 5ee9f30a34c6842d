"""Tests which cron jobs and timers count as those of a service."""

from __future__ import annotations

import os
import pwd
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.api.requests.hosts import HostError
from agent.config.load import parse
from agent.core.ids import NodeId
from agent.guided import jobs
from agent.guided.hosts import system
from agent.protect.inspection.application import Application
from agent.protect.inspection.jobs import describe_unmanaged_jobs
from agent.system.processes import procfs
from recovery_kits.registry import kits

Units = dict[str, dict[str, str]]
CONFIG = """
[cluster]
name = "shop"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"
[comm_path.eni-0]
priority = 1
a = "10.0.1.4"
b = "10.0.2.4"
[hierarchy.shop]
nodes = NODES
uses = ["/var/www/shop/index.html"]
[hierarchy.shop.resource.web]
kit = "systemd"
unit = "web.service"
"""


@pytest.fixture(autouse=True)
def units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Units:
    """Replace this host's cron files, units and processes, and return the properties of the units."""
    known: Units = {"web.service": {"User": "app", "WorkingDirectory": "/"}}

    def systemctl(*arguments: str) -> str:
        patterns = arguments[arguments.index("--") + 1 :]
        shown = (name for name in known if any(map(Path(name).match, patterns)))
        return "\n".join(
            "".join(f"{key}={value}\n" for key, value in {"Id": name, **known[name]}.items())
            for name in shown
        )

    monkeypatch.setattr(system, "systemctl", systemctl)
    monkeypatch.setattr(jobs, "ROOT", tmp_path)
    monkeypatch.setattr(procfs, "list_pids", list)
    return known


def write(name: str, text: str) -> None:
    (jobs.ROOT / name).parent.mkdir(parents=True, exist_ok=True)
    (jobs.ROOT / name).write_text(text)


def find_names(*data: str) -> list[str]:
    entries = [Path("/var/www/shop/**"), Path("/usr/share/php/**")]
    notes = jobs.describe_service_jobs("shop", ["web.service", "own.timer"], data=data, entries=entries)
    return [Path(name).name for note in notes for name in re.findall(r": (.*?)\. ", note)[0].split(", ")]


@pytest.mark.parametrize(
    ("file", "text", "is_named"),
    [
        ("etc/cron.d/job", "*/5 * * * * app php cron.php", True),
        ("etc/cron.d/job", "@daily root SCRIPTS/cleans", True),
        ("etc/cron.d/job", "@daily root php /var/www/shop/cron.php", True),
        ("etc/cron.d/job", "DATA=/srv/data\n@daily root tar c $DATA", True),
        ("etc/cron.d/job", "@daily root kage is-active shop && ls /srv/data\n@daily app true", True),
        ("etc/cron.d/job", "@daily app echo the mountpoint is full", True),
        ("etc/cron.daily/job", "#!/bin/sh\ntar c /srv/data", True),
        ("var/spool/cron/crontabs/app", "0 1 * * * true", True),
        ("var/spool/cron/crontabs/app", "MAILTO=alice\n# 0 1 * * * true", False),
        ("etc/cron.d/job", "# /srv/data\n0 1 * * * root ls /srv/data2 /old/srv/data app /", False),
        ("etc/cron.d/job", "@daily root php /usr/share/php/other.php /var/www/other", False),
        ("etc/cron.d/job", "@daily root /usr/bin/kage is-active shop && ls /srv/data", False),
        ("etc/cron.d/job", "@daily app mountpoint -q /srv/data && php cron.php", False),
        ("etc/cron.d/job", "@daily app SCRIPTS/guarded", False),
        ("etc/cron.d/job.dpkg-old", "@daily app php cron.php", False),
    ],
)
def test_cron_job_is_named_if_it_belongs_to_the_service_and_has_no_guard(
    tmp_path: Path, file: str, text: str, *, is_named: bool
) -> None:
    write("cleans", "#!/bin/sh\nrm /srv/data/old")
    write("guarded", "#!/bin/sh\nmountpoint -q /srv/data || exit 0\nrm /srv/data/old")
    write(file, text.replace("SCRIPTS", str(tmp_path)))
    assert find_names("/srv/data") == [Path(file).name] * is_named


@pytest.mark.parametrize(
    ("name", "timer", "service", "is_named"),
    [
        ("clean", {}, {}, True),
        ("clean", {}, {"User": "", "WorkingDirectory": "/var/www/shop"}, True),
        ("clean", {}, {"User": "other"}, False),
        ("own", {}, {}, False),
        ("clean", {"ActiveState": "inactive"}, {}, False),
        ("clean", {"PartOf": "kagemusha-active@shop.target"}, {}, False),
        ("clean", {}, {"Requisite": "web.service"}, False),
        ("clean", {}, {"ExecCondition": "{ argv[]=/usr/bin/kage is-active shop ; }"}, False),
    ],
)
def test_timer_is_named_unless_it_runs_only_on_the_owner(
    units: Units, name: str, timer: dict[str, str], service: dict[str, str], *, is_named: bool
) -> None:
    units[f"{name}.timer"] = {"ActiveState": "active", "Triggers": "job.service"} | timer
    units["job.service"] = {"TriggeredBy": f"{name}.timer", "User": "app"} | service
    assert find_names() == [f"{name}.timer"] * is_named


@pytest.mark.parametrize(("user", "expected"), [("www-data", ["job"]), ("root", []), ("nobody", [])])
@pytest.mark.parametrize("sign", ["process", "data"])
def test_user_of_a_worker_or_of_the_data_counts_unless_the_whole_host_shares_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sign: str, user: str, expected: list[str]
) -> None:
    write("etc/cron.d/job", f"@daily {user} send-invoices")
    monkeypatch.setattr(pwd, "getpwuid", lambda _: SimpleNamespace(pw_name=user))
    if sign == "process":
        monkeypatch.setattr(procfs, "list_pids", lambda: [os.getpid()])
        monkeypatch.setattr(procfs, "read_cgroups", lambda _: {"": "/system.slice/web.service"})
    assert find_names(*([str(tmp_path)] if sign == "data" else [])) == expected


def test_cron_jobs_are_named_on_a_host_without_systemd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "systemctl", Mock(side_effect=HostError("systemctl is missing")))
    write("etc/cron.d/job", "@daily root ls /srv/data")
    assert find_names("/srv/data") == ["job"]


def test_plan_without_a_mirror_names_the_file_and_the_guard_but_not_the_command() -> None:
    write("etc/cron.d/invoices", "@daily root /var/www/shop/send --password=hunter2")
    cluster = Mock(hierarchy=lambda _: None, resources=lambda *_, of: [])
    (note,) = describe_unmanaged_jobs(cluster, Application(name="shop", uses=["/var/www/shop/**"]))
    assert "/etc/cron.d/invoices" in note
    assert "`kage is-active shop &&`" in note
    assert "hunter2" not in note


@pytest.mark.parametrize(("nodes", "count"), [('["a", "b"]', 1), ('["a"]', 0), ('["b"]', 0)])
def test_doctor_names_jobs_only_on_a_node_that_shares_the_hierarchy(nodes: str, count: int) -> None:
    write("etc/cron.d/invoices", "@daily root /var/www/shop/send")
    config = parse(CONFIG.replace("NODES", nodes), Path("cluster.toml"), kits())
    notes = list(jobs.describe_configured_jobs(config, NodeId("a")))
    assert ["/etc/cron.d/invoices" in note for note in notes] == [True] * count
