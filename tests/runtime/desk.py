"""An agent as its tasks see it: a simulated node, and colleagues that answer at once."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.core.effects import Answer, Kind, Severity
from agent.core.ids import NodeId
from agent.core.messages import Command
from agent.core.phrases import Words
from agent.runtime.colleagues import Silent, Teller
from agent.words import texts
from tests.simulated.world import World


class Desk:
    """One of `others`, which are all of them."""

    def __init__(
        self, world: World, me: NodeId, others: dict[NodeId, Desk], state_dir: Path = Path("/nowhere")
    ) -> None:
        self.me, self.colleagues, self.state_dir = me, self, state_dir
        self._world, self._others = world, others
        self.config = SimpleNamespace(cluster=world.cluster, aws=SimpleNamespace(announcements="ask"))
        self.tellers = dict[str, Teller]()
        self.told = list[tuple[Kind, Severity, str]]()
        others[me] = self

    @property
    def node(self) -> Any:
        return self._world.node(self.me)

    def answer(self, topic: str, teller: Teller) -> None:
        self.tellers[topic] = teller

    async def ask(self, peer: NodeId, topic: str, body: bytes, _within_s: float) -> bytes:
        if peer not in self._others or self._world.machines[peer].agent is None:
            raise Silent("it doesn't answer")
        return await self._others[peer].tellers[topic](body)

    async def command(self, command: Command) -> Answer:
        return self._world.answers[self._world.command(self.me, command)]

    def tell(self, kind: Kind, severity: Severity, says: Words) -> None:
        self.told.append((kind, severity, says if isinstance(says, str) else texts().tell(says)))
