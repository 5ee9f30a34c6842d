"""Read-only validation of whether a new configuration can replace the active one, and with what effects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from agent.comm.rpc import EMPTY, Method, json_of
from agent.config.diff import InService, Plan, plan
from agent.config.errors import ConfigError
from agent.config.load import parse, read_text
from agent.config.model import Config
from agent.config.resolve.workers import is_worker, seen_by
from agent.core.ids import NodeId, Tag
from agent.core.node import Node
from agent.core.phrases import Words, say
from agent.core.protocol_version import KEY_ALIASES, NEWEST
from agent.executor.factory import KitBroken
from agent.executor.preflight import objections
from agent.fencing.secretfiles import exposed_by
from agent.i18n import in_english
from agent.plan.incidents import ConfigReplaced
from agent.reconfig.impact import altered, ended_by, hurt_by, in_service, moved_by, stranded_by
from agent.reconfig.startup import StartupConfig, cut_off_by
from agent.runtime.context import ServiceContext
from agent.runtime.result import join_lines
from agent.storage.notice_log import LoggedNotice
from agent.system.blocking import Disk
from recovery_kits.contract import Kit
from recovery_kits.registry import kits

LOOKS = 3  # Validation is repeated up to this many times if resources start or stop during it.
AGREE_S = 5.0  # the time to wait for the heartbeat of a peer that has only just reloaded

PROTOCOL_VERSION = Method("protocol-version", EMPTY, json_of(int), 2.0)


async def _report_protocol_version(_request: None) -> int:
    return NEWEST


class Refusal(Exception):
    """A configuration or key change was rejected, and the active one remains. `message` is the reason."""

    def __init__(self, message: Words) -> None:
        super().__init__(in_english(message))
        self.message = message


class NeedsRestart(Refusal):
    """The new configuration cannot be activated without restarting the agent."""

    def __init__(self, why: Words, config: Config, touched: Collection[Tag], harm: Sequence[str]) -> None:
        """Initialize the error.

        Args:
            reason: The settings that require a restart, and the steps to take.
            config: The new configuration.
            changed_resources: The resources that it also changes, which only a running agent can do.
            disruptions: The ways in which it would disrupt running resources, with or without a restart,
                followed by advice on how to proceed.
        """
        super().__init__(why)
        self.config, self.touched, self.harm = config, touched, harm


class ChangeValidator:
    """Validates a new configuration against the active one, this host and all running resources."""

    def __init__(
        self,
        context: ServiceContext,
        node: Node,
        disk: Disk,
        *,
        beginning: StartupConfig | None,
        build_kits: Callable[[Config], Mapping[Tag, Kit[Any]]],
        notices: Callable[[], Iterable[LoggedNotice]],
    ) -> None:
        self._context, self._node, self._disk, self._beginning = context, node, disk, beginning
        self._build_kits, self._notices = build_kits, notices
        context.rpc.register(PROTOCOL_VERSION, _report_protocol_version)

    async def read(self, text: str | None = None, name: str = "") -> Config:
        """Parse the configuration file, or `text` if it is given, and return this node's view of it.

        `name` replaces the path of the configuration file, for example in error messages. Raise
        ConfigRejectedError if the configuration is unreadable or invalid, or does not list this node.
        """
        grandfathered = self._context.config.borne
        source = Path(name) if name else self._context.config.source

        def load() -> Config:
            config = parse(read_text(source) if text is None else text, source, kits(), grandfathered)
            return seen_by(self._context.me, config)

        try:
            config = await self._disk.do(load)
        except ConfigError as error:
            raise Refusal(str(error)) from error
        except OSError as error:
            raise Refusal(say("about", what=str(source), why=str(error.strerror))) from error
        # This error is reported on its own, because any other difference would follow from it.
        if self._context.me not in config.cluster.nodes:
            me, nodes = self._context.me, sorted(config.cluster.nodes)
            raise Refusal(say("config-lacks-node", source=str(source), node=me, nodes=nodes))
        return config

    async def check_readable_everywhere(self, config: Config) -> None:
        """Raise ConfigRejectedError if `config` introduces key spellings that another node may not read.

        A voting node is judged by its last known protocol version. Workers send no heartbeats, so they are
        queried, and a worker that does not respond counts as too old.
        """
        context = self._context
        if not config.aliased_keys or context.config.aliased_keys or is_worker(context.me, context.config):
            return
        workers = [node for node in context.config.guests if node in config.guests]
        voters = [node for node in context.peers if node in config.cluster.nodes]
        replies, _ = await context.rpc.call_all(workers, PROTOCOL_VERSION, None)
        versions = {**replies, **{node: context.cluster.protocol_version(node) for node in voters}}
        if too_old := [node for node in (*voters, *workers) if versions.get(node, 0) < KEY_ALIASES]:
            raise Refusal(say("config-alias-unsupported", keys=config.aliased_keys, nodes=too_old))

    async def examine(self, config: Config) -> tuple[Plan, Mapping[Tag, Kit[Any]]]:
        """Validate `config`, and return the plan for activating it and the kits built from it.

        Raise RestartRequiredError if it needs a restart of the agent, or ConfigRejectedError if it is
        rejected.
        """
        for _ in range(LOOKS):  # Resources may start or stop meanwhile, for example after an earlier change.
            change_plan, new_kits = await self._examine(config)
            if self.plan(config) == change_plan:
                return change_plan, new_kits
        raise Refusal(say("config-unsettled"))

    async def _examine(self, config: Config) -> tuple[Plan, Mapping[Tag, Kit[Any]]]:
        before, startup = self._context.config, self._beginning
        await self._refuse_open_secrets(config)
        if stranded := "\n".join(stranded_by(self._node, config.cluster)):
            raise Refusal(stranded)
        change_plan = self.plan(config)
        if reasons := [*change_plan.restarts, *change_plan.stops]:
            try:
                errors = await self._disk.do(lambda: list(cut_off_by(before, config)))
            except OSError as error:
                raise Refusal(say("about", what=str(config.key_file), why=str(error.strerror))) from error
            if errors:
                # Do not suggest a restart, because a starting agent would reject these errors too.
                raise Refusal("\n".join(errors))
            if owners := self._owners_that_go_by(config):
                raise NeedsRestart(say("config-used-by-owners", nodes=owners), config, (), ())
            added = [tag for tag in config.resources if tag not in before.resources]
            touched = [*change_plan.removed, *change_plan.changed, *added] if self.active() else []
            reason = "\n".join([*reasons, *change_plan.refusals])
            if startup is not None and startup.refused_digest == config.digest:
                reason = startup.refused  # A plain restart has already rejected this file.
            raise NeedsRestart(reason, config, touched, change_plan.refusals)
        try:
            new_kits = self._build_kits(config)
        except KitBroken as error:
            raise Refusal(str(error)) from error
        active = self.active()
        changed_tags = [tag for tag in new_kits if before.resources.get(tag) != config.resources[tag]]
        if reasons := await objections(config.cluster, new_kits, changed_tags, active):
            raise Refusal("\n".join(reasons))  # Omit the advice below, which cannot resolve these errors.
        if reasons := [*change_plan.refusals, *await self._against(config, change_plan, new_kits)]:
            raise Refusal("\n".join(reasons))
        return change_plan, new_kits

    def would(self, found: Plan, config: Config) -> Words:
        """Describe the effects of activating `config` on this node, with one line per kind of effect."""
        before, active = self._context.config, self.active()
        moves = moved_by(self._node, config.cluster)
        replaced, removed, retuned, grown = (
            [tag for tag in tags if tag in active]
            for tags in (found.replaced, found.removed, found.retuned, found.grown)
        )
        new = [tag for tag in config.resources if tag not in before.resources]
        effects = join_lines(
            say("would-restart", tags=replaced) if replaced else "",
            say("would-delete", tags=removed) if removed else "",
            say("would-recheck", tags=retuned) if retuned else "",
            say("would-grow", tags=grown) if grown else "",
            *ended_by(before, config),
            say("would-add", tags=new) if new else "",
            *moves,
        )
        title = say("would-activate", source=str(config.source), digest=config.digest)
        return join_lines(title, effects or say("would-change-nothing-running"))

    async def incident(self, text: str, name: str) -> ConfigReplaced:
        """Build the incident with which `kage plan` simulates activating `text` on every node.

        Raise LookupError if the configuration is invalid.
        """
        try:
            config = await self.read(text, name)
        except Refusal as error:
            raise LookupError(str(error)) from None
        change_plan = self.plan(config)
        return ConfigReplaced(
            cluster=config.cluster,
            replaced=change_plan.replaced,
            removed=change_plan.removed,
            grown=change_plan.grown,
            altered=altered(self._context.config, config),
        )

    async def after_others(self, config: Config, tags: Collection[Tag]) -> None:
        """Wait until no peer runs any of the resources in `tags` under a configuration other than `config`.

        If this node dropped the old definition of such a resource, it could start the same managed object a
        second time. Raise ConfigRejectedError after `PEER_RELOAD_TIMEOUT_S`.
        """
        deadline = self._context.clock.monotonic() + AGREE_S
        while outdated := self._behind(config, tags):
            if self._context.clock.monotonic() > deadline:
                locations = [
                    say("resources-on", tags=list(service.tags), node=service.node) for service in outdated
                ]
                raise Refusal(say("config-peer-behind", clauses=locations))
            await asyncio.sleep(AGREE_S / 20)

    def active(self) -> set[Tag]:
        """Return the tags of the resources that are or may be running on this node."""
        return {tag for tag in self._context.config.resources if self._node.parts.resource_is_active(tag)}

    def plan(self, config: Config) -> Plan:
        """Compare `config` with the active configuration, given the resources that are now in service."""
        return plan(self._context.config, config, in_service(self._node))

    async def _refuse_open_secrets(self, config: Config) -> None:
        """Raise ConfigRejectedError if `config` introduces a fencing secret that other users can read."""
        before = self._context.config
        try:
            exposed = await self._disk.do(lambda: exposed_by(config, before))
        except OSError as error:
            raise Refusal(say("secrets-unreadable", why=str(error.strerror))) from error
        if exposed:
            raise Refusal(
                join_lines(*(say("about", what="fencing", why=str(problem)) for problem in exposed))
            )

    async def _against(self, config: Config, found: Plan, made: Mapping[Tag, Kit[Any]]) -> list[str]:
        """Return the reasons why `config` would disrupt resources that are in service."""
        notices = [entry.notice for entry in self._notices()]
        return await hurt_by(
            self._node, self._context.config, config, retuned=found.retuned, kits=made, notices=notices
        )

    def _owners_that_go_by(self, config: Config) -> list[NodeId]:
        """Return the nodes that run hierarchies if all are peers that already use `config`, or []."""
        peer_info = self._context.cluster.peer_info()
        owners = sorted({service.node for service in in_service(self._node).values()})
        agreed = all(
            owner in peer_info and peer_info[owner].config_digest == config.digest for owner in owners
        )
        return owners if agreed else []

    def _behind(self, config: Config, tags: Collection[Tag]) -> list[InService]:
        """Return the peers that run any of `tags` and do not use `config` yet, each with those resources."""
        digests = {name: info.config_digest for name, info in self._context.cluster.peer_info().items()}
        new_digests = {config.digest, config.text_digest}
        outdated = [
            InService(service.node, sorted(set(service.tags).intersection(tags)))
            for service in in_service(self._node).values()
            if service.node != self._context.me and digests.get(service.node) not in new_digests
        ]
        return [service for service in outdated if service.tags]
