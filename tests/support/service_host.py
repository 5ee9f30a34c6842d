"""A `ServiceContext` for a node of a simulated cluster, with peer RPC that responds immediately."""

from pathlib import Path
from typing import Literal

from agent.comm.rpc import PeerRpc, PeerUnavailableError
from agent.config.model import AwsSetup
from agent.core.effects import Answer, Kind, Severity
from agent.core.ids import NodeId
from agent.core.messages import Command
from agent.core.text.phrases import Text
from agent.i18n import in_english
from tests.simulated.world import World
from tests.support.services import SimulatedView, Unavailable, make_config, make_context, make_moves, reraise


class _DirectRpc(PeerRpc):
    """A `PeerRpc` that calls the peer's handler directly, without a network."""

    def __init__(self, world: World, hosts: dict[NodeId, ServiceHost]) -> None:
        super().__init__(Unavailable(), reraise)
        self._world, self._hosts = world, hosts

    async def _exchange(self, peer: NodeId, topic: str, body: bytes, timeout_s: float) -> bytes:
        if peer not in self._hosts or self._world.machines[peer].agent is None:
            raise PeerUnavailableError("it doesn't answer")
        return await self._hosts[peer].context.rpc._handlers[topic].handle(body)


class ServiceHost:
    """Provides the `ServiceContext` of one simulated node, and records the notices that its services emit.

    Each instance registers itself in `hosts`, a dictionary that all nodes share to route RPC calls.
    """

    def __init__(
        self,
        world: World,
        me: NodeId,
        hosts: dict[NodeId, ServiceHost],
        state_dir: Path = Path("/nowhere"),
        announcements: Literal["ask", "move"] = "ask",
    ) -> None:
        self._world, self._me = world, me
        self.notices = list[tuple[Kind, Severity, str]]()
        self.context = make_context(
            me,
            make_config(world.cluster, aws=AwsSetup(announcements=announcements)),
            state_dir=state_dir,
            rpc=_DirectRpc(world, hosts),
            cluster=SimulatedView(world, me),
            emit=self._emit,
            submit=self._submit,
        )
        self.moves = make_moves(self.context, self._check_target)
        self.target_problem = ""  # The reason why no peer is ready to take over from this node.
        hosts[me] = self

    async def _check_target(self, *_: object) -> str:
        return self.target_problem

    async def _submit(self, command: Command) -> Answer:
        return self._world.answers[self._world.command(self._me, command)]

    def _emit(self, kind: Kind, severity: Severity, text: Text) -> None:
        self.notices.append((kind, severity, in_english(text)))
