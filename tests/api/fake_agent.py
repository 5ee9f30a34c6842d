"""An agent that only answers: what it says is set by the test, what it is asked is kept."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import defaultdict
from collections.abc import Collection, Coroutine, Generator, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from agent.api.reports import (
    AnswerReport,
    ConfigReport,
    ConsoleReport,
    DrillReport,
    DrillsReport,
    EventView,
    PlanReport,
    PlanWanted,
    ReadyView,
    SourceView,
    StatusReport,
    TaskView,
    TimelineReport,
    TimelinesReport,
)
from agent.api.server import serve
from agent.api.transport.caller import asker
from agent.api.views.facade import Story
from agent.api.views.services import Services
from agent.core.admin.routing import DETAILS
from agent.core.messages import AskKit, Command
from agent.pools.reports import Order, PoolShown, Watched
from agent.pools.start_order import Together
from agent.reconfig.history import Version, Versions
from agent.runtime.result import Rejection, Result
from agent.services.approvals import Task
from agent.services.explain import Explanation
from tests.api.example_reports import moved, status

TEXT = '[cluster]\nname = "garoon"\n'


class FakeAgent:
    """A fake `Backend` that is its own `reports` and `core`.

    `then` are statuses to show one after the other, the last one for good.
    """

    def __init__(self, *then: StatusReport) -> None:
        self.then = list(then) or [status()]
        self.events_kept: list[EventView] = []
        self.watches = Watched()
        self.timelines_kept: list[TimelineReport] = []
        self.ready_kept: list[ReadyView] = []
        self.tasks_kept: list[TaskView] = []
        self.others: list[SourceView] = []  # how much is known of other nodes' events
        self.commands: list[Command] = []
        self.askers = list[str]()  # of these commands
        self.departed = False
        self.drills = list[PlanWanted]()
        self.drilled = list[DrillReport]()
        self.reloads = list[str]()
        self.orders = list[Order]()
        self.pools_run: list[list[PoolShown]] = [[]]  # one look after the other, the last one for good
        self.together_kept = list[Together]()
        self.applied = list[str]()  # configurations
        self.asked: list[tuple[str, int, int]] = []
        self.answer = AnswerReport(accepted=True, text="begun")
        self.details: dict[str, AnswerReport | None] = {}  # what the kit on each node tells; None: it hangs
        self.unknown = ""  # why it can't plan
        self.defect: Exception | None = None
        self.silent = False  # never answers a coroutine …
        self.thinking = threading.Event()  # … once this is set
        self.reports = self.core = self
        self.services = Services(
            reloader=_Reloader(self),
            applying=_Applying(self),
            pools=_Pools(self),
            tasks=_Tasks(self),
            explaining=_Explaining(self),
            drills=_Drills(self),
            **dict.fromkeys(("announcements", "only_cluster", "health", "planning")),  # no route uses these
        )

    def status(self) -> StatusReport:
        if self.defect:
            raise self.defect
        return self.then.pop(0) if len(self.then) > 1 else self.then[0]

    def changes(self) -> object:
        return id(self.then[0])

    async def events(self, limit: int, after: int) -> list[EventView]:
        await self._think()
        self.asked.append(("events", limit, after))
        later = [event for event in self.events_kept if event.id > after]
        return later[:limit] if after else later[-limit:]

    async def timelines(self, limit: int) -> list[TimelineReport]:
        await self._think()
        self.asked.append(("timelines", limit, 0))
        return self.timelines_kept[:limit]

    async def history(self, after: Mapping[str, int], *, here: bool) -> Story:
        await self._think()
        self.asked.append(("history", len(after), int(here)))
        told = defaultdict[str, list[EventView]](list)
        for each in self.events_kept:
            if each.id > after.get(each.node, 0):
                told[each.node].append(each)
        return Story(told, [SourceView(node="db-01"), *([] if here else self.others)])

    async def all_timelines(self, *, here: bool) -> TimelinesReport:
        await self._think()
        nodes = [SourceView(node="db-01"), *([] if here else self.others)]
        return TimelinesReport(timelines=self.timelines_kept, nodes=nodes)

    async def ready(self) -> list[ReadyView]:
        await self._think()
        return self.ready_kept

    def config(self) -> ConfigReport:
        return ConfigReport(
            source="/etc/kagemusha/cluster.toml",
            digest="0123456789ab",
            loaded_time=1_795_000_000.0,
            text=TEXT,
            notes=['quorum is "none"'],
        )

    def console(self) -> ConsoleReport:
        nodes = ["db-01", "db-02"]
        return ConsoleReport(
            cluster="garoon", node="db-01", nodes=nodes, secrets=["5a" * 32], rights=["6b" * 32]
        )

    async def plan(self, wanted: PlanWanted) -> PlanReport:
        await self._think()
        if self.unknown:
            raise LookupError(self.unknown)
        return moved(wanted)

    async def plan_config(self, text: str, name: str) -> PlanReport:
        await self._think()
        if "refuse" in text:
            return PlanReport(event="config-apply", name=name, refused=f"would: {text}", hierarchies=[])
        report = moved(PlanWanted(event="in-service", name=name))
        return replace(report, event="config-apply", remarks=[f"would: {text}"])

    def watched(self) -> Watched:
        return self.watches

    def depart(self) -> AnswerReport:
        self.departed = True
        return self.answer

    async def command(self, command: Command) -> AnswerReport:
        await self._think()
        if isinstance(command, AskKit) and command.verb == DETAILS:
            return await self._tell(command.node or "")
        self.commands.append(command)
        self.askers.append(asker())
        return self.answer

    async def _tell(self, node: str) -> AnswerReport:
        answer = self.details.get(node, AnswerReport(accepted=False, text=f"{node} is lost"))
        if answer is None:
            await asyncio.Event().wait()
        assert answer is not None
        return answer

    async def _think(self) -> None:
        self.thinking.set()
        if self.silent:
            await asyncio.Event().wait()


class _Service:
    """A service that answers from the attributes of a FakeAgent, and records its calls there."""

    def __init__(self, agent: FakeAgent) -> None:
        self._agent = agent

    async def _record(self, calls: list[Any], call: object) -> Result:
        await self._agent._think()
        calls.append(call)
        return Result.from_answer(self._agent.answer.accepted, self._agent.answer.text)


class _Reloader(_Service):
    async def reload(self) -> Result:
        return await self._record(self._agent.reloads, "reload")

    async def preview(self) -> Result:
        return await self._record(self._agent.reloads, "dry run")


class _Applying(_Service):
    def __init__(self, agent: FakeAgent) -> None:
        super().__init__(agent)
        self.versions = Versions(Path("/nowhere"))
        self.versions.add(Version(number=1, digest="d1", text=TEXT, time=1.0, node="db-01"))

    async def apply(self, text: str, *, dry_run: bool, instead_of: str, name: str, user: str) -> Result:
        await self._agent._think()
        self._agent.applied += [] if dry_run else [text]
        return Result.from_answer("refuse" not in text, f"{'would' if dry_run else 'did'}: {text}")

    async def of(self, node: str) -> str | Rejection:
        return TEXT.replace("a", "b") if node == "db-02" else Rejection(f"no node is called {node}")


class _Explaining(_Service):
    async def all(self, name: str) -> list[Explanation]:
        await self._agent._think()
        return [
            Explanation(node="db-01", owns=True, reason="owner-runs-it", why="this node owns it"),
            Explanation(node="db-02", reason="not-first", why="another node comes first", left_ms=1_500),
            Explanation(node="db-03", reason="promised", why="its vote is promised", left_ms=900),
        ]


class _Tasks(_Service):
    async def all(self) -> tuple[list[Task], dict[str, str]]:
        await self._agent._think()
        return [Task(**asdict(view)) for view in self._agent.tasks_kept], {}

    async def answer(self, number: int, *, accept: bool, user: str) -> Result:
        return await self._record(self._agent.asked, ("accept" if accept else "deny", number, 0))


class _Drills(_Service):
    async def start(self, wanted: PlanWanted, user: str) -> Result:
        return await self._record(self._agent.drills, wanted)

    async def keep(self, report: DrillReport, user: str) -> DrillReport:
        kept = replace(report, node="db-01", picture="/var/lib/kagemusha/drills/1.svg")
        await self._record(self._agent.drilled, kept)
        return kept

    async def all(self) -> DrillsReport:
        await self._agent._think()
        return DrillsReport(drills=self._agent.drilled[::-1], silent={})


class _Pools(_Service):
    async def show(self) -> list[PoolShown]:
        await self._agent._think()
        looks = self._agent.pools_run
        return looks.pop(0) if len(looks) > 1 else looks[0]

    async def order(self, order: Order) -> Result:
        return await self._record(self._agent.orders, order)

    async def together(self, balancers: Collection[str]) -> list[Together]:
        await self._agent._think()
        return self._agent.together_kept


@contextlib.contextmanager
def served(agent: FakeAgent, socket_path: Path) -> Generator[None, None, None]:
    """The agent behind a real Unix socket, in a thread of its own, for as long as the block lasts."""
    with running(serve(agent, socket_path), until_it_listens(socket_path)):
        yield


@contextlib.contextmanager
def running(
    serves: Coroutine[None, None, None], ready: Coroutine[None, None, None]
) -> Generator[None, None, None]:
    """A server in a thread of its own, from when it is ready until the block ends."""
    loop = asyncio.new_event_loop()
    serving = loop.create_task(serves)
    thread = threading.Thread(target=_run, args=(loop, serving))
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(ready, loop).result(10)
        yield
    finally:
        loop.call_soon_threadsafe(serving.cancel)
        thread.join(10)
        assert not thread.is_alive(), "the server did not end"
        loop.close()


def _run(loop: asyncio.AbstractEventLoop, serving: asyncio.Task[None]) -> None:
    with contextlib.suppress(asyncio.CancelledError):
        loop.run_until_complete(serving)


async def until_it_listens(socket_path: Path) -> None:
    """Return once somebody accepts connections there."""
    async with asyncio.timeout(10):
        while True:
            try:
                _, writer = await asyncio.open_unix_connection(str(socket_path))
            except (FileNotFoundError, ConnectionRefusedError):
                await asyncio.sleep(0.01)
                continue
            writer.close()
            await writer.wait_closed()
            return
