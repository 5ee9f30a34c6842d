"""Tests `kage demo FILE` as a process, with real agents in their sandboxes."""

import json
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from agent.api.client import AgentClient
from tests.cli.demo.project import KAGE, NEEDS_SANDBOX, SCRIPTS, TEST_OPTION, Project, start_demo
from tests.cli.demo.test_demo import is_alive, wait_until

pytestmark = NEEDS_SANDBOX


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def summarize(report: dict[str, Any]) -> list[tuple[str, str]]:
    return [(step["kind"], step["result"]) for step in report["steps"]]


def explain(report: dict[str, Any]) -> str:
    """Return the problem of the last step, with its details."""
    step = report["steps"][-1]
    return "\n".join([step["problem"], *step["details"]])


@pytest.mark.slow
def test_correct_file_passes_every_step_and_keeps_its_data(project: Project) -> None:
    report = project.run(*TEST_OPTION)
    kinds = ["start", "switchover", "kill", "power-cut", "network-cut"]
    assert summarize(report) == [(kind, "passed") for kind in kinds], explain(report)
    owners = [step["owners"]["orders"] for step in report["steps"]]
    assert owners == ["app-01", "app-02", "app-02", "app-01", "app-02"]
    for step, owner in zip(report["steps"], owners, strict=True):
        assert step["test_passed"]
        assert [route["node"] for route in step["routes"]] == [owner, owner]
    _, switchover, _, power_cut, network_cut = report["steps"]
    for step in (power_cut, network_cut):
        (outage,) = step["outages"]
        assert outage["address"] == "10.1.0.10:8080"
        assert outage["seconds"] > 1  # The standby waits for the owner's lease to expire.
    assert switchover["stand_ins"] == [
        *("data stopped on app-01", "disk stopped on app-01"),
        *("disk started on app-02", "data started on app-02"),
    ]
    assert any(" to team: " in text for step in report["steps"] for text in step["notifications"])
    assert [item["name"] for item in report["not_tested"]] == ["disk", "data", "watchdog", "notify.team"]


def leave_process_running(project: Project) -> list[str]:
    project.write_script("remove", "rm -f /run/orders.pid\n")
    return []


def always_pass_check(project: Project) -> list[str]:
    project.write_script("quick_check", "true\n")
    return []


def name_one_nodes_address(project: Project) -> list[str]:
    script = SCRIPTS["restore"].replace("exec ", "ip route get 10.0.3.5 from 10.0.3.4 >/dev/null\nexec ")
    project.write_script("restore", f"set -e\n{script}")
    return []


def listen_on_loopback(project: Project) -> list[str]:
    project.write_script("restore", SCRIPTS["restore"].replace("0.0.0.0", "127.0.0.1"))
    return []


def keep_data_on_local_disk(project: Project) -> list[str]:
    project.write_script("restore", SCRIPTS["restore"].replace("/srv/kage-orders", "/var/log"))
    return list(TEST_OPTION)


def omit_replace_route(project: Project) -> list[str]:
    output = subprocess.check_output([*KAGE, "iam-policy", "--config", str(project.config)], text=True)
    assert "ec2:ReplaceRoute" in output
    (project.directory / "policy.json").write_text(output.replace("ec2:ReplaceRoute", "ec2:DescribeTags"))
    return ["--policy", "policy.json"]


def lack_quorum(project: Project) -> list[str]:
    arbiter = 'quorum = "majority"\n\n[arbiter]\nkind = "dynamodb"\ntable = "kagemusha"\n'
    project.config.write_text(project.config.read_text().replace(arbiter, 'quorum = "none"\n'))
    return []


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "kind", "texts"),
    [
        (leave_process_running, "switchover", ["scripts/remove", "running on app-01", "server.py"]),
        (always_pass_check, "kill", ["scripts/quick_check) still passes"]),
        (name_one_nodes_address, "switchover", ["app-02", "scripts/restore", "Network is unreachable"]),
        (listen_on_loopback, "start", ["listens only on 127.0.0.1 port 8080"]),
        (keep_data_on_local_disk, "switchover", ["client.py", "orders were lost"]),
        (omit_replace_route, "switchover", ["denied ec2:ReplaceRoute"]),
        (lack_quorum, "network-cut", ["split brain", "[arbiter]"]),
    ],
)
def test_mistake_that_the_offline_check_accepts_fails_with_its_cause(
    project: Project, mistake: Callable[[Project], list[str]], kind: str, texts: list[str]
) -> None:
    options = mistake(project)
    subprocess.run([*KAGE, "check", "--offline", str(project.config)], check=True, capture_output=True)
    report = project.run(*options)
    assert summarize(report)[-1] == (kind, "failed"), explain(report)
    message = explain(report)
    assert [text for text in texts if text not in message] == [], message


@pytest.mark.slow
def test_scripts_cannot_harm_the_host_and_kill_9_leaves_nothing(project: Project) -> None:
    files = [project.directory / "dummy", project.scripts / "dummy", project.scripts.parent / "dummy"]
    for file in files:
        file.touch()
    before = sorted(project.scripts.parent.rglob("*"))
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as dummy:
        script = f"""
            rm -f {" ".join(map(str, files))}
            kill -9 {dummy.pid}
            for file in /proc/sysrq-trigger /proc/sys/kernel/sysrq /sys/power/state /dev/watchdog /etc; do
                [ ! -w $file ] || echo "$file is writable"
            done
            grep -l dummy-secret-of-the-test /proc/[0-9]*/environ
            grep -q 4294967295 /proc/self/uid_map && echo "there is no user namespace"
            echo "the script has run"
        """
        project.write_script("restore", f"({script}) >/var/log/attempts 2>/dev/null\nexit 1\n")
        with start_demo(project.config, "--console") as demo:
            assert demo.stdout
            report = json.loads(demo.stdout.readline())
            assert summarize(report) == [("start", "failed")]
            enter = ["sh", f"{report['directory']}/app-01/enter"]
            assert subprocess.check_output([*enter, "cat", "/var/log/attempts"]) == b"the script has run\n"
            assert AgentClient(Path(report["environment"]["KAGE_SOCKET"])).status().cluster == "orders"
            with urllib.request.urlopen(report["console"], timeout=60) as page:
                assert page.status == 200
            processes = psutil.Process(demo.pid).children(recursive=True)
        assert len(processes) > 10
        wait_until(lambda: not any(map(is_alive, processes)))
        assert dummy.poll() is None
        dummy.communicate(b"\n")
    assert sorted(project.scripts.parent.rglob("*")) == before
    assert not Path(report["directory"]).exists()
    assert not Path("/srv/kage-orders").exists()
