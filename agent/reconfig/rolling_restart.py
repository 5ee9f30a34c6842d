"""Rolling restart of all agents, for a configuration change that a running agent cannot activate.

Each agent exits in turn and systemd starts it again. Applications keep running.

Invariants:
- Agents restart one at a time, owners last. Each waits until the previous agent is back.
- An owner either keeps its quorum during a peer's restart or pins its hierarchies (`vote_need`).
- A change that would be rejected to protect a running service is also rejected when it comes with a restart.
  If such a service starts after the validation, the restart waits.
- A configuration is not restarted for, or saved, while this node commits a later change that replaces it.
- The set of voters changes only if the core allows it. The core is consulted again after the agent has
  stopped, when it can grant no more votes. An agent that is killed before that point starts with the previous
  configuration and waits for its turn again.
"""

import asyncio
import logging
from collections.abc import Callable

import msgspec

from agent.config.model import Config
from agent.config.resolve.membership import rolling_restart_blockers
from agent.core.authority.forced_quorum import is_forced
from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId, later
from agent.core.locations import in_service
from agent.core.node import Node
from agent.core.policy.ownership import preconditions
from agent.core.text.phrases import message
from agent.reconfig.active import save_config
from agent.reconfig.arbiter_migration import check_new_arbiters
from agent.reconfig.history import ConfigHistory, clear_pending_restart
from agent.reconfig.startup import restart_disruptions
from agent.reconfig.validation import RestartRequiredError
from agent.reconfig.vote_need import VoteNeeds
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, join_lines, rejection_of

POLL_INTERVAL_S = 0.2
WARN_AFTER_S = 60.0  # A restart that has waited this long emits a warning with the reason.
AGENT_RESTART_S = 30.0  # a generous estimate of the time that systemd needs to stop and start an agent
SETTLE_FACTOR = 2  # A restarted peer gets this multiple of `dead_after` to reach its arbiter and its peers.

_log = logging.getLogger(__name__)


class RollingRestart:
    """One node's part in a rolling restart: waits for its turn, then stops the agent."""

    def __init__(
        self, context: ServiceContext, node: Node, history: ConfigHistory, stop_agent: Callable[[], None]
    ) -> None:
        self._context, self._node, self._history = context, node, history
        self._stop_agent = stop_agent
        self._vote_needs = VoteNeeds(context, node.context)
        self.pending_config: Config | None = None  # the configuration for the agent's next start
        self._participants = tuple[NodeId, ...]()
        self._scheduled = asyncio.Event()

    @property
    def is_restarting(self) -> bool:
        """Return whether the agent stops in order to restart with a pending change."""
        return self.pending_config is not None

    def find_restarting_peers(self, change: str) -> list[NodeId]:
        """Return the unreachable peers that are expected back at once, because they restart for `change`.

        Such a peer had the previous configuration, and stopped after this node had committed the change.
        Directly after its own restart, this node also expects the peers that it has not seen yet.
        """
        context = self._context
        pending = self._history.pending
        version = self._history.versions.newest if pending is None else pending.version
        if version is None or version.id != change:
            return []
        digest = (self.pending_config or context.config).digest
        version_age_s = context.clock.time() - version.time
        dead_after_s = context.config.cluster.heartbeat.dead_after_ms / 1_000
        restarting = list[NodeId]()
        for name, peer in self._node.state.peers.items():
            absent_s = (context.clock.boottime_ms() - peer.since) / 1_000
            info = context.cluster.peer_info().get(name)
            if peer.standing is PeerStanding.LEFT and info is not None and info.config_digest != digest:
                is_expected = absent_s < AGENT_RESTART_S and absent_s <= version_age_s
            else:
                is_unseen = peer.standing is PeerStanding.NEVER_HEARD and absent_s < dead_after_s
                is_expected = is_unseen and version_age_s < AGENT_RESTART_S
            if is_expected:
                restarting.append(name)
        return restarting

    def _check_rolling(self, change: RestartRequiredError) -> Rejection | None:
        """Return the reason why a rolling restart cannot activate a change while services run, or None."""
        if change.disruptions:
            return rejection_of(*change.disruptions)
        if change.changed_resources:
            return Rejection(message("restart-changes-resources", tags=list(change.changed_resources)))
        return self._check_voters(change.config, FOREVER)  # FOREVER ignores obstacles that go away with time.

    async def preview(self, change: RestartRequiredError) -> Result:
        """Return the result that applying this change cluster-wide with a rolling restart would have.

        A rejection includes the manual procedure, if there is one.
        """
        active = self._context.config
        if (rejection := self._check_rolling(change)) is None:
            # A manual restart would not help with this.
            unusable = await check_new_arbiters(active, change.config)
            return Result.rejected(unusable) if unusable else Result.done(message("restart-for-config"))
        if self.pending_config is not None:
            harm = self._check_disruption(self.pending_config)
            advice = harm.message if harm else message("retry-after-restart")
            return Result.rejected(message("restart-pending", digest=self.pending_config.digest, then=advice))
        if (
            change.disruptions
        ):  # The rejection already includes the next step, and a manual restart is no safer.
            return Result.rejected(rejection)
        manual_steps = message("restart-by-hand", steps=change.message, source=str(active.source))
        # A change of voters needs this procedure, whatever else changes.
        if change.config.cluster.voters_mark != active.cluster.voters_mark:
            manual_steps = message("restart-all-by-hand", source=str(active.source))
        return Result.rejected(join_lines(rejection.message, manual_steps))

    def _check_voters(self, config: Config, at: Instant) -> Rejection | None:
        blocker = self._node.context.authority.membership_change_rejection(config.cluster, at)
        return rejection_of(*rolling_restart_blockers(self._context.config, config), blocker)

    def schedule(self, config: Config) -> None:
        """Schedule a restart with `config`. The `run` task stops the agent when its turn comes."""
        node = self._node
        remaining = [name for name in node.state.peers if name in config.cluster.nodes]
        self._participants = tuple(
            name for name in remaining if node.context.peer_status(name) is PeerStanding.ALIVE
        )
        self.pending_config = config
        self._scheduled.set()

    async def run(self) -> None:
        """Wait for a scheduled restart and for this node's turn, then stop the agent and return."""
        quiet_since = self._context.clock.monotonic()
        while True:
            if self.pending_config is None:
                self._context.conditions.clear(Kind.CONFIG_REFUSED, "rolling restart")
                await self._scheduled.wait()
                quiet_since = self._context.clock.monotonic()
            self._scheduled.clear()
            await asyncio.sleep(POLL_INTERVAL_S)
            if (config := self.pending_config) is None:
                continue
            if not (blocker := self._check_turn(config) or await self._vote_needs.check_restart()):
                self._stop_agent()
                self._context.emit(
                    Kind.CONFIG_LOADED, Severity.INFO, message("restarts", digest=config.digest)
                )
                return
            if self._context.clock.monotonic() - quiet_since > WARN_AFTER_S:
                quiet_since = self._context.clock.monotonic()
                text = message("restart-waits", digest=config.digest, why=blocker.message)
                self._context.conditions.set(Kind.CONFIG_REFUSED, "rolling restart", text)

    def finish(self) -> None:
        """Save the pending configuration for the next start. Call this after the agent has stopped.

        The previous configuration stays active if the change is no longer safe or cannot be saved.
        """
        if (config := self.pending_config) is None or self._check_later_commit(config):
            return
        node = self._node
        voters_blocker = node.context.authority.membership_change_rejection(
            config.cluster, node.state.stepped_at
        )
        if blocker := rejection_of(voters_blocker) or self._check_disruption(config):
            _log.warning("The agent restarts with its previous configuration: %s", blocker)
            return
        now = self._context.clock.time()
        try:
            save_config(self._context.state_dir, config, now)
            if self._history.versions.loaded and (pending := self._history.pending) is not None:
                version = msgspec.structs.replace(pending.version, digest=config.digest, time=now)
                self._history.versions.add(version)
                self._history.versions.save()
                clear_pending_restart(self._context.state_dir)
        except OSError as error:
            _log.warning(
                "Cannot save configuration %s (%s: %s). Apply it again if it is not active after restart.",
                config.digest,
                self._context.state_dir,
                error.strerror,
            )

    def _check_turn(self, config: Config) -> Rejection | None:
        """Return the reason why this agent must still wait before it restarts, or None if it is its turn."""
        context, node = self._context, self._node
        peer_info, now = context.cluster.peer_info(), context.clock.boottime_ms()
        settle_ms = SETTLE_FACTOR * context.config.cluster.heartbeat.dead_after_ms
        for name in self._participants:
            peer = node.state.peers[name]
            if peer.standing is not PeerStanding.ALIVE or now < later(peer.since, settle_ms):
                return Rejection(message("not-back-yet", node=name))
            if (
                self._rank(node, name) < self._rank(node, context.me)
                and peer_info[name].config_digest != config.digest
            ):
                return Rejection(message("restarts-first", node=name))
        return (
            self._check_later_commit(config)
            or self._check_voters(config, node.state.stepped_at)
            or self._check_disruption(config)
        )

    def _check_later_commit(self, config: Config) -> Rejection | None:
        """Return a rejection if this node is committing another version, which replaces `config`."""
        pending = self._history.pending
        if pending is None or pending.version.text == config.text:
            return None
        return Rejection(message("apply-busy", node=pending.version.node))

    def _check_disruption(self, config: Config) -> Rejection | None:
        """Return a rejection if restarting with `config` would disrupt a hierarchy that is in service.

        The check covers this node and the peers that still have the same configuration. It also covers a
        hierarchy left unattended by a node that this agent has never received a heartbeat from, unless an
        operator has confirmed that the node is off. A forced change only removes nodes that are off.
        """
        node = self._node
        if is_forced(node.state.cluster, config.cluster):
            return None
        me, active, peer_info = self._context.me, self._context.config, self._context.cluster.peer_info()
        same_config = {
            name
            for name, info in peer_info.items()
            if info.config_digest == active.digest
            and (name in self._participants or node.context.peer_status(name) is PeerStanding.ALIVE)
        }
        running = {
            name: service
            for name, service in in_service(node).items()
            if service.node in {me, *same_config}
            or (service.node not in peer_info and _was_left_running(node, name))
        }
        harm = list(restart_disruptions(active, config, running, {me}))
        return rejection_of(*harm, message("restart-way-out")) if harm else None

    @staticmethod
    def _rank(node: Node, name: NodeId) -> tuple[bool, int]:
        """Return the sort key of a node in the restart order: non-owners first, then by configured order."""
        owners = {register.owner for register in node.state.ownership.registers.values()}
        return name in owners, node.state.cluster.nodes.index(name)


def _was_left_running(node: Node, name: HierarchyId) -> bool:
    """Return whether a hierarchy may still run unattended on an owner that is not confirmed to be off."""
    register = node.context.authority.register(name)
    is_off = register.owner in node.state.quorum.confirmed_off
    return (
        register.unattended
        and not is_off
        and preconditions.possibly_running_owner(node.context, name) is not None
    )
