"""Reusable pytest tests that verify that a kit, built-in or third-party, meets `recovery_kits.contract`.

    class TestSymlink(KitContract):
        kit = SymlinkKit

        @pytest.fixture
        def parameters(self, tmp_path: Path) -> SymlinkParameters:
            return SymlinkParameters(path=tmp_path / "current", target=Path("/usr"))

pytest then runs each contract test against the real resource. Every action uses a new instance of the kit, as
it would after an agent restart. Override the `run` fixture to replace real commands with a fake.
"""

import asyncio
import errno
import inspect
import re
import resource
import socket
import time
import tomllib
from collections import ChainMap
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, ClassVar

import pytest

from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.enums import Health
from agent.process.runner import Runner
from recovery_kits.contract import Check, CommandFailed, Kit, KitError, Run, Site, Tools
from recovery_kits.registry import kits

HELD_MOST_S = 0.05  # the longest that an action may block the event loop, which delays heartbeats
MEASURED = 5  # the maximum number of measurements; the lowest counts, because load on the host only adds time
FAILS = CommandFailed(("command",), 1, "injected failure")
MISSING = FileNotFoundError(2, "No such file or directory", "command")
# The faults to inject into a command: the exception, and whether the command runs before it is raised.
FAULTS = {
    "missing": (MISSING, False),
    "fails": (FAILS, False),
    "fails-late": (FAILS, True),
    "cut-short": (asyncio.CancelledError(), False),
    "cut-short-late": (asyncio.CancelledError(), True),
}
STATE = Path("/var/lib/kagemusha/state.db")  # This file exists on a host where an agent has run.
_LOOPBACK = r"localhost|::1|127(\.\d+){3}"
_CLUSTER = """
[cluster]
name = "example"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"
[comm_path.eni-0]
priority = 1
db-01 = "10.0.3.4"
db-02 = "10.0.6.4"
"""


class Faulty:
    """A `Run` wrapper that injects a fault: call number `at` (counted from 0) raises `fault`.

    The command of that call still runs first if `after` is true. `count` is the number of calls so far.
    """

    def __init__(self, inner: Run, at: int, fault: BaseException, *, after: bool) -> None:
        self._inner, self._at, self._fault, self._after = inner, at, fault, after
        self.count = 0

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Run the command with the wrapped runner, and raise the injected fault if this is the selected
        call.
        """
        number, self.count = self.count, self.count + 1
        if number == self._at and not self._after:
            raise self._fault
        stdout = await self._inner(*argv, env=env, log=log)
        if number == self._at:
            raise self._fault
        return stdout


class NoAws:
    """A stand-in for the AWS session that fails the test if the kit uses AWS."""

    def __getattr__(self, name: str) -> None:
        raise AssertionError(f"the kit accessed tools.aws.{name}, but AWS is not available in this test")


def tools(run: Run, log: Callable[[str], None] = lambda _line: None) -> Tools:
    """Return test `Tools`, without AWS access, for a resource named `res` on the node `db-01`."""
    return Tools(tag="res", node="db-01", run=run, aws=NoAws(), log=log)  # type: ignore[arg-type]


def read_example(kit: type[Kit[Any]], file: Path | None = None) -> Config:
    """Parse a kit's example resources as part of a two-node test cluster. Raise ConfigError if they are
    invalid.

    `file` defaults to the example.toml in the kit's directory.
    """
    file = file or Path(inspect.getfile(kit)).with_name("example.toml")
    # An example need not define its dependencies.
    text = re.sub(r"(?m)^depends_on = .*$", "", file.read_text())
    hierarchies = tomllib.loads(text).get("hierarchy", {})
    without_nodes = [name for name, hierarchy in hierarchies.items() if "nodes" not in hierarchy]
    node_tables = "".join(f'[hierarchy.{name}]\nnodes = ["db-01", "db-02"]\n' for name in without_nodes)
    return parse(f"{_CLUSTER}{node_tables}{text}", file, ChainMap({kit.kind: kit}, kits()))  # type: ignore[arg-type]


class Subject:
    """The resource under test. Each action runs on a new instance of the kit, and all actions share one event
    loop.
    """

    def __init__(self, kit: type[Kit[Any]], parameters: Any, tools: Tools, loop: asyncio.Runner) -> None:
        self._kit, self._parameters, self._tools, self._loop = kit, parameters, tools, loop

    def act(self, action: str, run: Run | None = None) -> Any:
        """Run the kit method named `action`, such as "restore" or "quick_check", and return its result.

        `run`, if given, replaces the command runner for this call.
        """
        kit = self._kit(self._parameters, replace(self._tools, run=run or self._tools.run))
        return self._loop.run(getattr(kit, action)())

    def act_cut_off(self, action: str) -> None:
        """Run the kit method named `action` in a simulated network outage, without AWS or non-loopback
        connections.
        """
        kit = self._kit(self._parameters, replace(self._tools, aws=NoAws()))  # type: ignore[arg-type]
        with pytest.MonkeyPatch.context() as patch:
            for method in ("connect", "connect_ex"):
                patch.setattr(socket.socket, method, _to_loopback_only(getattr(socket.socket, method)))
            self._loop.run(getattr(kit, action)())

    def holds_the_loop_s(self, action: str) -> float:
        """Run the kit method named `action`, and return the longest time in seconds that it blocked the event
        loop.
        """
        kit = self._kit(self._parameters, self._tools)
        return self._loop.run(_longest_block_s(getattr(kit, action)()))

    def require(self, health: Health, after: str) -> None:
        """Assert that `quick_check` reports `health`, unless the kit cannot check this resource.

        `after` describes the preceding step for the failure message.
        """
        if self._kit.can_check(self._parameters):
            check: Check = self.act("quick_check")
            assert check.health is health, f"after {after} quick_check returned {check}"

    def actions(self) -> dict[str, Health]:
        """Return the actions that the kit supports, each with the health that is expected after it."""
        changes = {"restore": Health.OK, "recover": Health.OK, "remove": Health.FAILED}
        if not self._kit.can_recover(self._parameters):
            del changes["recover"]
        return {**changes, "force_remove": Health.FAILED}


class KitContract:
    """The base class for a kit's contract tests.

    Create a subclass whose name starts with `Test`, set `kit` to the kit class, and define the `parameters`
    fixture.
    """

    kit: ClassVar[type[Kit[Any]]]
    example: ClassVar[Path | None] = None  # None selects the example.toml in the kit's directory.

    @pytest.fixture
    def parameters(self) -> Any:
        """Return the parameters of a resource that is stopped and can be started on this host. Subclasses
        must override this fixture.
        """
        raise NotImplementedError("define a `parameters` fixture in the test class")

    @pytest.fixture
    def run(self, tmp_path: Path) -> Run:
        """Return the runner for the kit's commands. The default is the agent's real command runner."""
        return Runner(tmp_path / "output", grace_ms=200, abandon_ms=500)

    @pytest.fixture
    def tools(self, run: Run, tmp_path: Path) -> Tools:
        """Return the kit's `Tools`, with temporary state and runtime directories and without AWS access."""
        return replace(tools(run), site=Site(state_dir=tmp_path, runtime_dir=tmp_path))

    @pytest.fixture
    def subject(self, parameters: Any, tools: Tools) -> Iterator[Subject]:
        """Yield the resource under test, and stop it with `force_remove` after the test."""
        with asyncio.Runner() as loop:
            under_test = Subject(self.kit, parameters, tools, loop)
            yield under_test
            under_test.act("force_remove")

    def test_its_example_is_a_right_configuration(self) -> None:
        """Verify that the kit's example is a valid configuration, as for `kage check`, and that it uses the
        kit.
        """
        assert self.kit.kind in {
            setup.kit for setup in read_example(self.kit, self.example).resources.values()
        }

    def test_each_action_may_run_twice(self, subject: Subject) -> None:
        """Verify that every action is idempotent, and that `remove` succeeds for a resource that was never
        started.
        """
        for action in ("remove", *subject.actions(), "restore", "remove"):
            for _ in range(2):
                subject.act(action)
                subject.require(subject.actions()[action], action)

    @pytest.mark.parametrize("fault", FAULTS)
    def test_whatever_command_fails_the_next_try_finishes(
        self, subject: Subject, run: Run, fault: str
    ) -> None:
        """Inject a fault into each command of each action in turn, and verify that a retry completes the
        action.
        """
        error, late = FAULTS[fault]
        for action, health in subject.actions().items():
            for at in count():
                subject.act("remove" if health is Health.OK else "restore")
                faulty = Faulty(run, at, error, after=late)
                try:
                    subject.act(action, faulty)
                except KitError, asyncio.CancelledError:
                    subject.act(action)
                subject.require(health, f"{action}, with a fault injected into command {at},")
                if faulty.count <= at:
                    break

    def test_a_check_whose_command_fails_answers_and_does_not_say_ok(
        self, subject: Subject, run: Run
    ) -> None:
        """Verify that `quick_check` returns FAILED or UNKNOWN, and does not raise, when its first command
        fails.
        """
        subject.act("restore")
        for fault in (FAILS, MISSING):
            faulty = Faulty(run, 0, fault, after=False)
            check: Check = subject.act("quick_check", faulty)
            assert check.health is not Health.OK or faulty.count == 0, (
                f"quick_check returned OK although its command failed: {fault}"
            )

    def test_remove_needs_no_network(self, subject: Subject) -> None:
        """Verify that `remove` and `force_remove` work without a network, because an isolated node must stop
        its resources.

        Only the kit's own connections are blocked. Connections made by its subprocesses are not detected.
        """
        for action in ("remove", "force_remove"):
            subject.act("restore")
            subject.act_cut_off(action)
            subject.require(Health.FAILED, f"{action} without a network")

    def test_heartbeats_go_on_beside_it(self, subject: Subject) -> None:
        """Verify that no action blocks the event loop, which would delay heartbeats.

        A kit must run blocking calls with `asyncio.to_thread`.
        """
        for action in ("restore", "quick_check", "remove"):
            held_s = list[float]()
            while not held_s or (min(held_s) > HELD_MOST_S and len(held_s) < MEASURED):
                subject.act("remove" if action == "restore" else "restore")
                held_s.append(subject.holds_the_loop_s(action))
            assert min(held_s) <= HELD_MOST_S, f"{action} blocks the event loop for {min(held_s):.3f} s"


def contract_of(kit: object, example: Path | None) -> type[KitContract]:
    """Return a `KitContract` subclass that tests `kit` with the first resource of its kind in `example`.

    Raise ValueError if `kit` is not a kit class, if this host is a cluster node, or if the example is
    unusable.
    """
    if not (isinstance(kit, type) and issubclass(kit, Kit)):
        raise ValueError("not a subclass of recovery_kits.contract.Kit")  # noqa: TRY004 (invalid user input)
    try:
        is_node = STATE.exists()
    except PermissionError:
        raise ValueError(
            f"cannot determine whether this host is a cluster node, because {STATE.parent} is not readable: "
            "run the tests as root, or on a host without the agent"
        ) from None
    if is_node:
        raise ValueError(
            "cannot run the tests on a cluster node: they start the resource, "
            "which another node may be running"
        )
    try:
        resources = [
            setup for setup in read_example(kit, example).resources.values() if setup.kit == kit.kind
        ]
    except (ConfigError, OSError) as error:
        raise ValueError(str(error)) from error
    if not resources:
        raise ValueError(f'the example has no resource with kit = "{kit.kind}"')
    example_parameters = next(iter(resources[0].parameters.values()))

    class Given(KitContract):
        @pytest.fixture
        def parameters(self) -> Any:
            return example_parameters

    Given.kit, Given.example = kit, example
    return Given


def _to_loopback_only[T](connect: Callable[[socket.socket, Any], T]) -> Callable[[socket.socket, Any], T]:
    def guarded(self: socket.socket, address: Any) -> T:
        if self.family in {socket.AF_INET, socket.AF_INET6} and not re.fullmatch(_LOOPBACK, address[0]):
            raise OSError(
                errno.ENETUNREACH, f"cannot connect to {address[0]}: the test has disabled the network"
            )
        return connect(self, address)

    return guarded


async def _longest_block_s(action: Coroutine[Any, Any, Any]) -> float:
    """Run `action`, and return the longest time in seconds that it blocked the event loop.

    An iteration in which the thread never slept is measured in CPU time, which excludes preemption by other
    processes.
    """
    task, longest_s = asyncio.create_task(action), 0.0
    while not task.done():
        wall_start_s, cpu_start_s, switches = (
            time.monotonic(),
            time.thread_time(),
            _voluntary_context_switches(),
        )
        await asyncio.sleep(0)
        slept = _voluntary_context_switches() != switches
        longest_s = max(
            longest_s, (time.monotonic() - wall_start_s) if slept else time.thread_time() - cpu_start_s
        )
    await task
    return longest_s


def _voluntary_context_switches() -> int:
    """Return the number of voluntary context switches of this thread, which is how often it has blocked."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
