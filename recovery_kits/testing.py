"""The promises of `recovery_kits.contract` as tests, for a kit by anybody. Needs pytest.

    class TestSymlink(KitContract):
        kit = SymlinkKit

        @pytest.fixture
        def parameters(self, tmp_path: Path) -> SymlinkParameters:
            return SymlinkParameters(path=tmp_path / "current", target=Path("/usr"))

pytest then runs each promise on the real thing. Every action gets a new kit, as after a restart of the agent.
A fixture `run` of your own takes the place of real commands.
"""

from __future__ import annotations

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
from typing import Any, ClassVar, TypeVar

import pytest

from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.enums import Health
from agent.process.runner import Runner
from recovery_kits.contract import Check, CommandFailed, Kit, KitError, Run, Site, Tools
from recovery_kits.registry import kits

T = TypeVar("T")

HELD_MOST_S = 0.05  # heartbeats wait for as long
MEASURED = 5  # times at most: a machine that is busy with something else only adds
FAILS = CommandFailed(("command",), 1, "it broke")
MISSING = FileNotFoundError(2, "No such file or directory", "command")
FAULTS = {  # of a command, and whether it has done its work before
    "missing": (MISSING, False),
    "fails": (FAILS, False),
    "fails-late": (FAILS, True),
    "cut-short": (asyncio.CancelledError(), False),
    "cut-short-late": (asyncio.CancelledError(), True),
}
STATE = Path("/var/lib/kagemusha/state.db")  # of an agent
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
    """Another `run`, whose call number `at` (from 0) raises `fault`, before or after it has worked."""

    def __init__(self, inner: Run, at: int, fault: BaseException, *, after: bool) -> None:
        self._inner, self._at, self._fault, self._after = inner, at, fault, after
        self.count = 0

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Run it, or fail."""
        number, self.count = self.count, self.count + 1
        if number == self._at and not self._after:
            raise self._fault
        printed = await self._inner(*argv, env=env, log=log)
        if number == self._at:
            raise self._fault
        return printed


class NoAws:
    """The AWS that a local kit must not ask."""

    def __getattr__(self, name: str) -> None:
        raise AssertionError(f"a local kit asked AWS for {name}")


def tools(run: Run, log: Callable[[str], None] = lambda _line: None) -> Tools:
    """Tools of a resource called `res` on node `db-01`."""
    return Tools(tag="res", node="db-01", run=run, aws=NoAws(), log=log)  # type: ignore[arg-type]


def read_example(kit: type[Kit[Any]], file: Path | None = None) -> Config:
    """A cluster with these resources, or those of the example.toml beside the kit; raises ConfigError."""
    file = file or Path(inspect.getfile(kit)).with_name("example.toml")
    text = re.sub(r"(?m)^depends_on = .*$", "", file.read_text())  # what it rests on may be left out
    told = tomllib.loads(text).get("hierarchy", {})
    lacking = [name for name, hierarchy in told.items() if "nodes" not in hierarchy]
    heads = "".join(f'[hierarchy.{name}]\nnodes = ["db-01", "db-02"]\n' for name in lacking)
    return parse(f"{_CLUSTER}{heads}{text}", file, ChainMap({kit.kind: kit}, kits()))  # type: ignore[arg-type]


class Subject:
    """One resource on one node, through kits that remember nothing of each other, in one event loop."""

    def __init__(self, kit: type[Kit[Any]], parameters: Any, tools: Tools, loop: asyncio.Runner) -> None:
        self._kit, self._parameters, self._tools, self._loop = kit, parameters, tools, loop

    def act(self, action: str, run: Run | None = None) -> Any:
        """Run an action, or `quick_check`, to its end."""
        kit = self._kit(self._parameters, replace(self._tools, run=run or self._tools.run))
        return self._loop.run(getattr(kit, action)())

    def act_cut_off(self, action: str) -> None:
        """The same without AWS, and without a connection to anything but loopback."""
        kit = self._kit(self._parameters, replace(self._tools, aws=NoAws()))  # type: ignore[arg-type]
        with pytest.MonkeyPatch.context() as patch:
            for method in ("connect", "connect_ex"):
                patch.setattr(socket.socket, method, _to_loopback_only(getattr(socket.socket, method)))
            self._loop.run(getattr(kit, action)())

    def holds_the_loop_s(self, action: str) -> float:
        """For how long nothing else got its turn meanwhile."""
        kit = self._kit(self._parameters, self._tools)
        return self._loop.run(_longest_hold(getattr(kit, action)()))

    def require(self, health: Health, after: str) -> None:
        """Is it as it has to be after that?"""
        if self._kit.can_check(self._parameters):
            check: Check = self.act("quick_check")
            assert check.health is health, f"after {after} quick_check says {check}"

    def actions(self) -> dict[str, Health]:
        """What can be done with it, and how it is afterwards."""
        changes = {"restore": Health.OK, "recover": Health.OK, "remove": Health.FAILED}
        if not self._kit.can_recover(self._parameters):
            del changes["recover"]
        return {**changes, "force_remove": Health.FAILED}


class KitContract:
    """Name a subclass Test…, and give it `kit` and the fixture `parameters`."""

    kit: ClassVar[type[Kit[Any]]]
    example: ClassVar[Path | None] = None  # None: example.toml beside the kit

    @pytest.fixture
    def parameters(self) -> Any:
        """Of a resource that can be started here, and isn't."""
        raise NotImplementedError("give the class a fixture `parameters`")

    @pytest.fixture
    def run(self, tmp_path: Path) -> Run:
        """What the kit's commands go through: the agent's own."""
        return Runner(tmp_path / "output", grace_ms=200, abandon_ms=500)

    @pytest.fixture
    def tools(self, run: Run, tmp_path: Path) -> Tools:
        """What else it may use. It has folders of its own, and no AWS."""
        return replace(tools(run), site=Site(state_dir=tmp_path, runtime_dir=tmp_path))

    @pytest.fixture
    def subject(self, parameters: Any, tools: Tools) -> Iterator[Subject]:
        """The resource; it is removed after the test."""
        with asyncio.Runner() as loop:
            made = Subject(self.kit, parameters, tools, loop)
            yield made
            made.act("force_remove")

    def test_its_example_is_a_right_configuration(self) -> None:
        """As `kage check` would have it."""
        assert self.kit.kind in {each.kit for each in read_example(self.kit, self.example).resources.values()}

    def test_each_action_may_run_twice(self, subject: Subject) -> None:
        """Also a remove of what never ran."""
        for action in ("remove", *subject.actions(), "restore", "remove"):
            for _ in range(2):
                subject.act(action)
                subject.require(subject.actions()[action], action)

    @pytest.mark.parametrize("fault", FAULTS)
    def test_whatever_command_fails_the_next_try_finishes(
        self, subject: Subject, run: Run, fault: str
    ) -> None:
        """Each command of each action in turn."""
        problem, late = FAULTS[fault]
        for action, health in subject.actions().items():
            for at in count():
                subject.act("remove" if health is Health.OK else "restore")
                faulty = Faulty(run, at, problem, after=late)
                try:
                    subject.act(action, faulty)
                except (KitError, asyncio.CancelledError):
                    subject.act(action)
                subject.require(health, f"{action}, whose command {at} had failed,")
                if faulty.count <= at:
                    break

    def test_a_check_whose_command_fails_answers_and_does_not_say_ok(
        self, subject: Subject, run: Run
    ) -> None:
        """FAILED, or UNKNOWN where nobody can tell."""
        subject.act("restore")
        for fault in (FAILS, MISSING):
            faulty = Faulty(run, 0, fault, after=False)
            check: Check = subject.act("quick_check", faulty)
            assert check.health is not Health.OK or faulty.count == 0, f"OK, though its command said {fault}"

    def test_remove_needs_no_network(self, subject: Subject) -> None:
        """A node that is cut off must still give way. What the kit's commands reach isn't seen."""
        for action in ("remove", "force_remove"):
            subject.act("restore")
            subject.act_cut_off(action)
            subject.require(Health.FAILED, f"{action} without a network")

    def test_heartbeats_go_on_beside_it(self, subject: Subject) -> None:
        """Nothing holds the event loop: what waits belongs into `asyncio.to_thread`."""
        for action in ("restore", "quick_check", "remove"):
            held_s = list[float]()
            while not held_s or (min(held_s) > HELD_MOST_S and len(held_s) < MEASURED):
                subject.act("remove" if action == "restore" else "restore")
                held_s.append(subject.holds_the_loop_s(action))
            assert min(held_s) <= HELD_MOST_S, f"{action} holds the event loop for {min(held_s):.3f} s"


def contract_of(kit: object, example: Path | None) -> type[KitContract]:
    """The tests of a kit, with the first resource of its kind in the example. Raises ValueError."""
    if not (isinstance(kit, type) and issubclass(kit, Kit)):
        raise ValueError("that is no subclass of recovery_kits.contract.Kit")  # noqa: TRY004 (a user's word)
    if STATE.exists():
        raise ValueError("this machine is a node of a cluster, and another one may run the same thing")
    try:
        found = [each for each in read_example(kit, example).resources.values() if each.kit == kit.kind]
    except (ConfigError, OSError) as problem:
        raise ValueError(str(problem)) from problem
    if not found:
        raise ValueError(f'its example has no resource with kit = "{kit.kind}"')
    given = next(iter(found[0].parameters.values()))

    class Given(KitContract):
        @pytest.fixture
        def parameters(self) -> Any:
            return given

    Given.kit, Given.example = kit, example
    return Given


def _to_loopback_only(connect: Callable[[socket.socket, Any], T]) -> Callable[[socket.socket, Any], T]:
    def guarded(self: socket.socket, address: Any) -> T:
        if self.family in {socket.AF_INET, socket.AF_INET6} and not re.fullmatch(_LOOPBACK, address[0]):
            raise OSError(errno.ENETUNREACH, f"the network is cut off, and {address[0]} with it")
        return connect(self, address)

    return guarded


async def _longest_hold(action: Coroutine[Any, Any, Any]) -> float:
    """Without the time in which it could have gone on, and the machine did something else."""
    task, longest_s = asyncio.create_task(action), 0.0
    while not task.done():
        since, worked, waits = time.monotonic(), time.thread_time(), _waits()
        await asyncio.sleep(0)
        waited = _waits() != waits
        longest_s = max(longest_s, (time.monotonic() - since) if waited else time.thread_time() - worked)
    await task
    return longest_s


def _waits() -> int:
    """How often this thread has waited for something."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
