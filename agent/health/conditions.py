"""Collects the active conditions of all nodes, so that every node gives the same health state.

Voters are queried only when the health state is requested. A worker's conditions arrive with its periodic
report, and the pool coordinator passes them on.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from agent.api.reports.condition_view import ConditionView
from agent.aws.access_log import AccessLog
from agent.comm.rpc import EMPTY, Method, json_of
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.i18n import in_english
from agent.notify.conditions import limit_for_peers
from agent.runtime.context import ServiceContext

LIST = Method("conditions", EMPTY, json_of(list[ConditionView]), 2.0)
MAX_AGE_S = 60.0  # The search for incidents collects the conditions more often than this.


class ClusterConditions:
    """The client and the server of the RPC that lists a node's conditions."""

    def __init__(
        self,
        context: ServiceContext,
        of_workers: Callable[[], Iterable[ConditionView]],
        access_logs: Sequence[AccessLog] = (),
    ) -> None:
        self._context, self._of_workers = context, of_workers
        self._access_logs = access_logs
        self._of_peers, self._collected_at_s = list[ConditionView](), -MAX_AGE_S
        context.rpc.register(LIST, self._handle_list)

    def local(self) -> list[ConditionView]:
        """Return the conditions of this node."""
        return self._context.local_conditions()

    async def collect(self) -> tuple[list[ConditionView], list[str]]:
        """Return the conditions of the other nodes, and the live peers that did not respond.

        The failed AWS calls of all nodes, including this one, are among the conditions.
        """
        peers = self._context.cluster.alive_peers()
        replies, failures = await self._context.rpc.call_all(peers, LIST, None)
        self._of_peers = [view for views in replies.values() for view in views]
        self._collected_at_s = self._context.clock.monotonic()
        return [*self._of_peers, *self._of_workers(), *self._aws_failures()], [*failures]

    def last_collected(self) -> list[ConditionView]:
        """Return the conditions that the peers have reported to a recent `collect`."""
        return self._of_peers if self._context.clock.monotonic() - self._collected_at_s < MAX_AGE_S else []

    async def _handle_list(self, _request: None) -> list[ConditionView]:
        return limit_for_peers(
            [*self.local(), *self._path_faults(), *self._of_workers(), *self._aws_failures()]
        )

    def _aws_failures(self) -> list[ConditionView]:
        me = self._context.me
        return [failure.to_view(me) for log in self._access_logs for failure in log.list_failures()]

    def _path_faults(self) -> Iterator[ConditionView]:
        """Yield this node's failed comm paths, which a third node cannot observe."""
        for peer in self._context.peers:
            if paths := self._context.cluster.failed_paths(peer):
                text = message("paths-fail", peer=peer, names=paths)
                yield ConditionView(
                    node=self._context.me,
                    kind=Kind.PATH_DOWN.value,
                    subject=peer,
                    text=in_english(text),
                    phrase=text,
                )
