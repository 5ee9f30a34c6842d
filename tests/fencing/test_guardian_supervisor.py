"""The guard: with an agent that is stopped, killed or gone, the node is harmless when its authority ends.

Real processes: the means of fencing is a command that writes a file, so the node survives.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.config.model import SelfFence
from agent.core.enums import OnAuthorityLost
from agent.core.ids import FOREVER, Instant, later
from agent.fencing import guardian_ipc
from agent.fencing.guardian_supervisor import Guard, GuardFailed
from agent.system.clock import boottime_ms
from tests.fencing.guarded import Node
from tests.support.waiting import wait_until

WITHIN_S = 20.0
SHORT_MS = 200  # an authority that is meant to end
LONG_MS = 1_000  # one that ends later than what is done meanwhile
FAR_MS = 600_000  # one that ends after the test
ROOT = Path(__file__).parents[2]
TIMER_RUNS = re.compile(r"^it_value: \((?!0, 0\))", re.MULTILINE)  # of a timerfd, by proc(5)

AGENT = """
import asyncio, sys
from pathlib import Path
from agent.config.model import SelfFence
from agent.core.ids import later
from agent.fencing.guardian_supervisor import Guard
from agent.system.clock import boottime_ms

async def main(directory, long_ms, *command):
    nowhere = {"sysrq": "/dev/null", "kernel_log": "/dev/null"}
    guard = Guard(Path(directory), SelfFence(command=command), 100, **nowhere)
    await guard.start()
    while True:
        guard.set(later(boottime_ms(), int(long_ms)))
        print("renewed", flush=True)
        await asyncio.sleep(0.02)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture(autouse=True)
def busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine on which processes may take their time to start and to end."""
    monkeypatch.setattr(guardian_ipc, "START_LIMIT_S", WITHIN_S)
    monkeypatch.setattr("agent.fencing.guardian_supervisor.END_LIMIT_S", WITHIN_S)


@pytest.fixture
def node(tmp_path: Path, runner: asyncio.Runner) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    for guard in node.guards:
        runner.run(guard.close(disarm=False))
    node.end()


@pytest.fixture
def agent(node: Node, request: pytest.FixtureRequest) -> Iterator[subprocess.Popen[bytes]]:
    """An agent that renews, for so many milliseconds each time; it has done so."""
    lasts_ms = getattr(request, "param", 2 * LONG_MS)
    argv = (sys.executable, "-c", AGENT, str(node.directory), str(lasts_ms), *node.command())
    with subprocess.Popen(argv, stdout=subprocess.PIPE, cwd=ROOT) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == b"renewed\n"
            node.process()
            yield process
        finally:
            process.kill()


def in_ms(ms: int) -> Instant:
    return later(boottime_ms(), ms)


async def renew(guard: Guard) -> None:
    """Renew it again and again, until after the instant that it was told first."""
    guard.set(first := in_ms(2 * LONG_MS))
    while boottime_ms() <= first + SHORT_MS:
        await asyncio.sleep(0.02)
        guard.set(in_ms(FAR_MS))


@pytest.mark.parametrize("how", [signal.SIGSTOP, signal.SIGKILL])
def test_an_agent_that_is_stopped_or_killed_is_made_harmless(
    node: Node, agent: subprocess.Popen[bytes], how: signal.Signals
) -> None:
    assert not node.has_fired()
    agent.send_signal(how)
    wait_until(node.has_fired)


def test_it_does_nothing_while_it_is_renewed_and_acts_when_it_is_not(
    node: Node, runner: asyncio.Runner
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    runner.run(renew(guard))
    assert not node.has_fired()
    last = in_ms(SHORT_MS)
    guard.set(last)  # an earlier one than it sleeps until
    wait_until(node.has_fired)
    assert boottime_ms() >= last
    wait_until(lambda: len(node.told()) >= 1)
    assert node.told()[0].startswith(
        "<2>kagemusha: fencing this node by command: the agent hasn't renewed its permission for "
    )


def test_from_nothing_in_service_to_something_is_noticed(node: Node, runner: asyncio.Runner) -> None:
    guard = node.guard()
    runner.run(guard.start())
    for nothing in (None, FOREVER, None):
        guard.set(in_ms(LONG_MS))
        guard.set(nothing)
    guard.set(in_ms(SHORT_MS))
    wait_until(node.has_fired)


@pytest.mark.parametrize("nothing", [None, FOREVER])
def test_with_nothing_in_service_it_does_not_act(
    node: Node, runner: asyncio.Runner, nothing: Instant | None
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    guard.set(over := in_ms(LONG_MS))
    guard.set(nothing)
    wait_until(lambda: boottime_ms() > over + SHORT_MS)
    assert not node.has_fired()
    assert guard.alive


def test_an_agent_that_starts_again_goes_on_with_the_living_guardian(
    node: Node, runner: asyncio.Runner
) -> None:
    former, again = node.guard(), node.guard()
    assert runner.run(former.start()).startswith("a new guardian")
    former.set(in_ms(FAR_MS))
    number = node.process()
    runner.run(former.close(disarm=False))
    assert runner.run(again.start()) == "the guardian that the agent started before its restart"
    assert node.process() == number
    runner.run(renew(again))
    assert not node.has_fired()
    again.set(in_ms(SHORT_MS))
    wait_until(node.has_fired)


@pytest.mark.parametrize("agent", [FAR_MS], indirect=True)
def test_the_next_agent_ends_the_guardian_of_one_that_was_killed(
    node: Node, agent: subprocess.Popen[bytes], runner: asyncio.Runner
) -> None:
    number = node.process()
    agent.kill()
    agent.wait(WITHIN_S)
    setup = SelfFence(command=node.command())
    again = Guard(node.directory, setup, 100, sysrq="/dev/null", kernel_log="/dev/null")  # as the agent's own
    node.guards.append(again)
    assert runner.run(again.start()) == "the guardian that the agent started before its restart"
    again.set(None)
    runner.run(again.close(disarm=True))
    assert not node.lives(number)
    assert not node.has_fired()
    assert list(node.directory.iterdir()) == []


def test_a_guardian_that_is_killed_is_noticed_and_the_next_is_as_strict(
    node: Node, runner: asyncio.Runner
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    guard.set(in_ms(FAR_MS))
    killed = node.process()
    os.kill(killed, signal.SIGKILL)
    runner.run(asyncio.wait_for(guard.died(), WITHIN_S))
    assert not guard.alive
    guard.set(in_ms(SHORT_MS))  # kept for the next
    runner.run(guard.start())
    assert node.process() != killed
    wait_until(node.has_fired)


def test_other_means_replace_it_without_a_gap(node: Node, runner: asyncio.Runner) -> None:
    former = node.guard(SelfFence(command=node.command("former")))
    other = node.guard(SelfFence(command=node.command("other")))
    runner.run(former.start())
    former.set(told := in_ms(FAR_MS))
    number = node.process()
    runner.run(former.close(disarm=False))
    assert runner.run(other.start()).startswith("a new guardian")
    assert other._link is not None
    assert other._link.read() == told  # the new one knows what the former was told
    wait_until(lambda: not node.lives(number))
    other.set(in_ms(SHORT_MS))
    wait_until(node.has_fired)
    wait_until(lambda: set(node.fired.read_text().split()) == {"other"})


@pytest.mark.parametrize("asked", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_left_behind_it_goes_on_whoever_asks_it_to_end(
    node: Node, runner: asyncio.Runner, asked: signal.Signals
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    guard.set(in_ms(SHORT_MS))
    os.kill(node.process(), asked)
    runner.run(guard.close(disarm=False))
    wait_until(node.has_fired)


@pytest.mark.parametrize("disarm", [True, False])
def test_no_process_is_left_behind_with_nothing_in_service(
    node: Node, runner: asyncio.Runner, disarm: bool
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    guard.set(None)
    number = node.process()
    runner.run(guard.close(disarm=disarm))
    wait_until(lambda: not node.lives(number))


def test_disarmed_in_maintenance_it_ends_with_something_in_service(
    node: Node, runner: asyncio.Runner
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    guard.set(in_ms(FAR_MS))
    number = node.process()
    runner.run(guard.close(disarm=True))
    assert not node.lives(number)
    assert not node.has_fired()


def test_its_files_may_be_deleted(node: Node, runner: asyncio.Runner) -> None:
    guard = node.guard()
    runner.run(guard.start())
    node.process()
    for each in node.directory.iterdir():
        each.unlink()
    runner.run(renew(guard))
    assert not node.has_fired()
    guard.set(in_ms(SHORT_MS))
    wait_until(node.has_fired)


@pytest.mark.parametrize("garbage", [b"\xff" * 7 + b"\x7f", b"", b"\xff\xff\xff"])
def test_garbage_in_its_file_does_not_keep_it_from_acting(
    node: Node, runner: asyncio.Runner, garbage: bytes
) -> None:
    guard = node.guard()
    runner.run(guard.start())
    files, (memory,) = Path(f"/proc/{node.process()}/fdinfo"), node.directory.glob("*.guardian")
    guard.set(in_ms(LONG_MS))
    wait_until(  # it has read that
        lambda: node.has_fired() or any(TIMER_RUNS.search(each.read_text()) for each in files.iterdir())
    )
    memory.write_bytes(garbage)
    wait_until(node.has_fired)


def test_an_agent_that_renews_mends_what_was_garbage(node: Node, runner: asyncio.Runner) -> None:
    guard = node.guard()
    runner.run(guard.start())
    guard.set(in_ms(2 * LONG_MS))
    node.process()
    (memory,) = node.directory.glob("*.guardian")
    os.truncate(memory, 0)
    runner.run(renew(guard))
    assert guard.alive
    assert not node.has_fired()


@pytest.mark.parametrize(
    ("command", "told"),
    [
        (("/no/such/program",), "ended with 127"),
        (("/bin/false",), "ended with 1"),
        (("/bin/sleep", "600"), "didn't end within 300 ms"),
    ],
)
def test_a_command_that_does_not_work_is_told_and_repeated(
    node: Node, runner: asyncio.Runner, command: tuple[str, ...], told: str
) -> None:
    guard = node.guard(SelfFence(command=command))
    runner.run(guard.start())
    node.process()
    guard.set(in_ms(1))
    wait_until(lambda: node.kernel_log.read_text().count(told) >= 2)


def test_the_means_are_tried_in_their_order(node: Node, runner: asyncio.Runner) -> None:
    guard = node.guard(SelfFence(on_authority_lost=OnAuthorityLost.POWEROFF))
    runner.run(guard.start())
    node.process()
    guard.set(in_ms(1))
    wait_until(lambda: node.sysrq.read_text().startswith("ob"))
    wait_until(lambda: len(node.told()) >= 2)  # a line may come later than what it tells
    assert [line.split()[5] for line in node.told()[:2]] == ["poweroff:", "reboot:"]


def test_it_says_what_it_is_and_shows_nobody_what_it_runs(node: Node, runner: asyncio.Runner) -> None:
    runner.run(node.guard().start())
    process = Path("/proc", str(node.process()))
    assert (process / "comm").read_text() == "kage-guardian\n"
    shown = (process / "cmdline").read_bytes() + (process / "environ").read_bytes()
    assert b"guardian.py" in shown
    assert b"echo" not in shown
    assert all(each.stat().st_mode & 0o077 == 0 for each in (node.directory, *node.directory.iterdir()))


@pytest.mark.parametrize(
    ("program", "limit_s", "problem"),
    [("raise SystemExit('out of order')", WITHIN_S, "out of order"), ("while True: pass", 0.3, "0.3 s")],
)
def test_one_that_does_not_start_is_a_failure_that_says_why(
    node: Node,
    runner: asyncio.Runner,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    program: str,
    limit_s: float,
    problem: str,
) -> None:
    (tmp_path / "guardian.py").write_text(program)
    monkeypatch.setattr(guardian_ipc, "PROGRAM", tmp_path / "guardian.py")
    monkeypatch.setattr(guardian_ipc, "START_LIMIT_S", limit_s)
    guard = node.guard()
    with pytest.raises(GuardFailed, match=problem):
        runner.run(guard.start())
    assert not guard.alive
