"""Tests of fencing through ClusterLabs fence agents, using real agents and scripts that simulate faulty
agents.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agent.config.errors import BadParameter
from agent.config.schema.fencing import ClusterLabsTarget
from agent.core.ids import NodeId
from agent.core.text.output import join_output
from agent.fencing import cluster_labs
from agent.fencing.cluster_labs import ClusterLabsFence
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError
from tests.support.capabilities import needs, program
from tests.support.output import raises_with_output
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ME, OTHER = NodeId("db-01"), NodeId("db-02")
SECRET = "correct horse"  # A secret that contains a space must also be masked completely.
INDETERMINATE_STATUS = 'echo "Failed: Unable to obtain correct plug status or plug is not available"; exit 1'
real_agent = needs(program("fence_dummy"))


class ScriptedFenceAgent:
    """A shell script that stands in for a fence agent and exports each line of its standard input as a
    variable.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.path = directory / "fence_scripted"
        self.log = directory / "calls"

    def write_script(
        self, off: str = "exit 0", status: str = 'echo "Status: OFF"; exit 2', other: str = ""
    ) -> None:
        """Write the script, with the given shell commands for the actions `off` and `status` and for all
        other actions.
        """
        self.path.write_text(
            '#!/bin/sh\nwhile read -r line; do export "$line"; done\n'
            f'echo "$action" >>{self.log}\ncat /proc/$$/cmdline /proc/$$/environ >>{self.log}.seen\n'
            f"case $action in\noff) {off} ;;\nstatus) {status} ;;\n*) {other or ':'} ;;\nesac\n"
        )
        self.path.chmod(0o755)

    @property
    def actions(self) -> list[str]:
        """Return the actions that the script was called with, in order."""
        return self.log.read_text().split()

    @property
    def exposed_text(self) -> str:
        """Return the command lines and environments of all calls of the script."""
        return Path(f"{self.log}.seen").read_text(errors="replace")


@pytest.fixture
def agent(tmp_path: Path) -> ScriptedFenceAgent:
    return ScriptedFenceAgent(tmp_path)


@pytest.fixture
def secret_file(tmp_path: Path) -> Path:
    path = tmp_path / "password"
    path.write_text(f"{SECRET}\n")
    path.chmod(0o400)
    return path


@pytest.fixture
def fence(runner: asyncio.Runner, agent: ScriptedFenceAgent) -> Callable[..., str]:
    def fence(**changes: Any) -> str:
        usual: dict[str, Any] = {"agent": str(agent.path), "limit_ms": 10_000}
        there = ClusterLabsTarget(**usual | changes)
        return runner.run(ClusterLabsFence(ME, {OTHER: there}).fence(OTHER))

    return fence


@pytest.fixture
def limit_ms(monkeypatch: pytest.MonkeyPatch) -> int:
    """Return a fencing timeout that gives `off` two seconds and leaves enough time for `status` on a busy
    host.
    """
    assert 0 < cluster_labs.STATUS_SHARE < 1
    monkeypatch.setattr(cluster_labs, "STATUS_SHARE", 0.9)
    return 20_000


def problems(runner: asyncio.Runner, target: ClusterLabsTarget) -> list[str]:
    return [
        join_output(each.problem, each.output)
        for each in runner.run(ClusterLabsFence(ME, {OTHER: target}).findings())
    ]


# Tests with real agents. fence_dummy stores its power state in a file.


def dummy_settings(status_file: Path, **changes: Any) -> dict[str, Any]:
    return {"agent": "fence_dummy", "options": ("type=file", f"status_file={status_file}"), **changes}


@real_agent
def test_real_agent_powers_off_and_status_confirms_fencing(fence: Callable[..., str], tmp_path: Path) -> None:
    switch = tmp_path / "switch"
    switch.write_text("on")
    assert fence(**dummy_settings(switch)) == "fence_dummy reported that the power is off"
    assert switch.read_text() == "off"
    assert fence(**dummy_settings(switch)) == "fence_dummy reported that the power is off"


@real_agent
def test_reboot_action_powers_on_after_confirmed_power_off(fence: Callable[..., str], tmp_path: Path) -> None:
    switch = tmp_path / "switch"
    switch.write_text("on")
    assert fence(**dummy_settings(switch, action="reboot")).endswith(
        "reported that the power is off, and the node was powered on again"
    )
    assert switch.read_text() == "on"


@real_agent
def test_indeterminate_status_of_real_agent_leaves_fencing_unconfirmed(
    fence: Callable[..., str], tmp_path: Path
) -> None:
    switch = tmp_path / "switch"
    switch.write_text("perhaps")
    with raises_with_output(
        FenceUnconfirmedError, "Unable to obtain correct plug status", match='use kind = "ec2" instead'
    ):
        fence(
            **dummy_settings(switch, limit_ms=6_000)
        )  # The agent is a Python program and is started at least twice.


@real_agent
def test_findings_name_unknown_option_of_real_agent(runner: asyncio.Runner, tmp_path: Path) -> None:
    switch = tmp_path / "switch"
    switch.write_text("on")
    assert problems(runner, ClusterLabsTarget(**dummy_settings(switch))) == []
    options = (f"status_file={switch}", "plugg=3")
    (problem,) = problems(runner, ClusterLabsTarget(agent="fence_dummy", options=options))
    assert "unknown option 'plugg=3'" in problem
    assert switch.read_text() == "on"


@real_agent
def test_missing_option_of_real_agent_is_permanent_failure(fence: Callable[..., str]) -> None:
    with raises_with_output(FenceFailedError, "You have to enter", match="fence_ipmilan -o metadata"):
        fence(agent="fence_ipmilan", options=("username=kage",))


@real_agent
def test_power_timeout_of_real_agent_leaves_fencing_unconfirmed(fence: Callable[..., str]) -> None:
    with pytest.raises(FenceUnconfirmedError):
        fence(agent="fence_dummy", options=("type=fail", "power_timeout=1"))


# Scripted agents.


def test_fence_runs_off_then_polls_status_until_off(
    fence: Callable[..., str], agent: ScriptedFenceAgent
) -> None:
    agent.write_script(status='[ "$(grep -c status %s)" -gt 2 ] && echo "Status: OFF" && exit 2' % agent.log)  # noqa: UP031
    fence()
    assert agent.actions == ["off", "status", "status", "status"]


@pytest.mark.parametrize(
    ("off", "status"),
    [
        ("exit 0", "exit 2"),  # Some agents exit with 2 for invalid arguments.
        ("exit 0", 'echo "Status: OFF"'),  # Exit status 0 means ON.
        ("exit 0", 'echo "Status: ON"; exit 2'),
        ("exit 0", 'echo "Status: OFFLINE?"; exit 2'),
        ("exit 0", "head -c 200000 /dev/urandom; exit 2"),
        ("exit 0", 'echo "Status: OFF"; exit 1'),
        ("exit 0", "kill -9 $$"),
        ("exit 0", "sleep 600"),
        ("exit 7", "echo 'Status: ON'"),
        ("kill -9 $$", "echo 'Status: ON'"),
        ("sleep 600", "echo 'Status: ON'"),
        ("sleep 600", "sleep 600"),
        ("exec 1>&- 2>&-; sleep 600", "yes"),
    ],
)
def test_only_status_off_with_exit_code_2_confirms_fencing(
    fence: Callable[..., str], agent: ScriptedFenceAgent, off: str, status: str
) -> None:
    agent.write_script(off=off, status=status)
    begun = time.monotonic()
    with pytest.raises(FenceUnconfirmedError):
        fence(limit_ms=1_500)
    assert time.monotonic() - begun < 30  # Far less than the 600 s that some of the scripts sleep.


def test_status_confirms_fencing_although_off_reported_failure(
    fence: Callable[..., str], agent: ScriptedFenceAgent
) -> None:
    agent.write_script(off="echo lost; exit 1")
    assert fence() == f"{agent.path} reported that the power is off"


def test_indeterminate_status_is_polled_until_off(
    fence: Callable[..., str], agent: ScriptedFenceAgent
) -> None:
    """fence_aws behaves like this while an instance is stopping: both `off` and `status` exit with
    status 1.
    """
    soon = (
        f'[ "$(grep -c status {agent.log})" -gt 2 ] && echo "Status: OFF" && exit 2; {INDETERMINATE_STATUS}'
    )
    agent.write_script(off=INDETERMINATE_STATUS, status=soon)
    assert "the power is off" in fence()
    assert agent.actions == ["off", "status", "status", "status"]


def test_status_timeout_preserves_hint_from_earlier_result(
    fence: Callable[..., str], agent: ScriptedFenceAgent
) -> None:
    agent.write_script(off=INDETERMINATE_STATUS, status="sleep 600")
    with pytest.raises(FenceUnconfirmedError, match=r'did not confirm within.*use kind = "ec2" instead'):
        fence(limit_ms=3_000)


def test_hanging_off_leaves_time_for_status(
    fence: Callable[..., str], agent: ScriptedFenceAgent, limit_ms: int
) -> None:
    agent.write_script(off="sleep 600")
    assert "the power is off" in fence(limit_ms=limit_ms)


def test_exit_code_of_off_decides_when_has_status_is_false(
    fence: Callable[..., str], agent: ScriptedFenceAgent
) -> None:
    agent.write_script(off="echo captured", status="exit 1")
    assert fence(has_status=False) == f"{agent.path} reported a successful power-off"
    agent.write_script(off="exit 1")
    with pytest.raises(FenceUnconfirmedError, match="off exited with code 1"):
        fence(has_status=False)


def test_missing_privileges_are_permanent_failure(
    fence: Callable[..., str], agent: ScriptedFenceAgent
) -> None:
    agent.write_script(
        off="echo 'Failed: The user does not have the correct privileges to do that.'; exit 1",
        status="exit 1",
    )
    with pytest.raises(
        FenceFailedError, match="grant the fence device's user the privilege to control power"
    ):
        fence()


def test_missing_fence_agent_is_permanent_failure(fence: Callable[..., str]) -> None:
    with pytest.raises(FenceFailedError, match=r"fence_nothing is not installed.*install "):
        fence(agent="fence_nothing")


def test_hung_fence_agent_is_killed_with_its_children(
    fence: Callable[..., str], agent: ScriptedFenceAgent, tmp_path: Path, limit_ms: int
) -> None:
    pids = tmp_path / "pids"
    agent.write_script(off=f"sleep 600 & echo $! >{pids}; echo $$ >>{pids}; wait", status="exit 1")
    with pytest.raises(FenceUnconfirmedError, match="action off timed out"):
        fence(limit_ms=limit_ms)
    wait_until(lambda: not any(_is_running(int(pid)) for pid in pids.read_text().split()))


def test_cancelled_fencing_kills_fence_agent(
    runner: asyncio.Runner, agent: ScriptedFenceAgent, tmp_path: Path
) -> None:
    pid = tmp_path / "pid"
    agent.write_script(off=f"echo $$ >{pid}.new; mv {pid}.new {pid}; exec sleep 600")

    async def cut_short() -> None:
        there = ClusterLabsTarget(agent=str(agent.path))
        fencing = asyncio.ensure_future(ClusterLabsFence(ME, {OTHER: there}).fence(OTHER))
        async with asyncio.timeout(20):
            while not pid.exists():  # noqa: ASYNC110 (another process makes it)
                await asyncio.sleep(0.01)
        fencing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await fencing

    runner.run(cut_short())
    assert not _is_running(int(pid.read_text()))


def _is_running(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state != "Z"  # A killed orphan remains a zombie until init reaps it.


def test_fence_rejects_local_and_unknown_nodes(runner: asyncio.Runner, agent: ScriptedFenceAgent) -> None:
    agent.write_script()
    there = ClusterLabsTarget(agent=str(agent.path))
    for node in (ME, NodeId("db-03")):
        with pytest.raises(FenceFailedError):
            runner.run(ClusterLabsFence(ME, {ME: there, OTHER: there}).fence(node))
    assert not agent.log.exists()


# Secrets.


def test_secret_is_passed_only_on_stdin_and_masked_in_output(
    fence: Callable[..., str], agent: ScriptedFenceAgent, secret_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(0)
    agent.write_script(off=f'[ "$password" = "{SECRET}" ] && echo "logged in with $password"')
    evidence = fence(secrets=(f"password={secret_file}",), options=("ip=192.0.2.1",))
    assert "logged in" not in evidence
    agent.write_script(off='echo "wrong: $password"; exit 1', status="exit 1")
    with raises_with_output(FenceUnconfirmedError, r"wrong: \*\*\*") as caught:
        fence(secrets=(f"password={secret_file}",))
    for text in (evidence, str(caught.value), repr(caught.value), agent.exposed_text, caplog.text):
        assert SECRET not in text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_secret_file_accepts_windows_encodings_and_line_endings(
    fence: Callable[..., str], agent: ScriptedFenceAgent, secret_file: Path, encoding: str
) -> None:
    secret_file.chmod(0o600)
    secret_file.write_bytes(f"{SECRET}\r\n".encode(encoding))
    agent.write_script(off=f'[ "$password" = "{SECRET}" ] && echo "logged in"')
    assert "successful power-off" in fence(secrets=(f"password={secret_file}",), has_status=False)


@pytest.mark.parametrize(("content", "says"), [(None, "No such file"), ("", "is empty"), ("\nx", "is empty")])
def test_missing_or_empty_secret_file_is_permanent_failure(
    fence: Callable[..., str], agent: ScriptedFenceAgent, tmp_path: Path, content: str | None, says: str
) -> None:
    agent.write_script()
    path = tmp_path / "secret"
    if content is not None:
        path.write_text(content)
    with pytest.raises(FenceFailedError, match=says):
        fence(secrets=(f"password={path}",))
    assert not agent.log.exists()


def test_undecodable_secret_is_never_sent_to_fence_agent(
    fence: Callable[..., str], agent: ScriptedFenceAgent, tmp_path: Path
) -> None:
    agent.write_script()
    path = tmp_path / "secret"
    path.write_text("contraseña\n", encoding="latin-1")
    with pytest.raises(FenceFailedError, match="is not UTF-8 text"):
        fence(secrets=(f"password={path}",))
    assert not agent.log.exists()


def test_findings_report_world_readable_secret_file(
    runner: asyncio.Runner, agent: ScriptedFenceAgent, secret_file: Path
) -> None:
    agent.write_script()
    there = ClusterLabsTarget(agent=str(agent.path), secrets=(f"password={secret_file}",))
    assert problems(runner, there) == []
    secret_file.chmod(0o444)
    assert problems(runner, there) == [
        f"{OTHER}: password: {secret_file} has mode 0444, so other users can access it"
    ]
    assert agent.actions == ["monitor", "monitor"]


@pytest.mark.parametrize(
    "wrong",
    [
        {"options": ("password=x",)},
        {"options": ("snmp_priv_passwd=x",)},
        {"options": ("secret_key=x",)},
        {"options": ("action=on",)},
        {"options": ("plug",)},
        {"options": ("plug=1\naction=on",)},
        {"secrets": (f"password={SECRET}",)},
        {"secrets": (SECRET,)},
    ],
)
def test_options_that_leak_secrets_or_override_action_are_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(BadParameter) as caught:
        ClusterLabsTarget(agent="fence_dummy", **wrong)
    assert SECRET not in str(caught.value)
