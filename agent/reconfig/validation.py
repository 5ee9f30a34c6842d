"""Whether a configuration may take the place of the one in force, and what that takes; nothing is changed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from agent.config.diff import InService, Plan, plan
from agent.config.errors import ConfigError
from agent.config.load import parse, read_text
from agent.config.model import Config
from agent.config.resolve.workers import seen_by
from agent.core.ids import NodeId, Tag
from agent.core.node import Node
from agent.core.phrases import Words, say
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

LOOKS = 3  # at what runs, until it stands still
AGREE_S = 5.0  # for a node that was reloaded just before to be heard of it


class Refusal(Exception):
    """The configuration stays as it is; says why."""

    def __init__(self, message: Words) -> None:
        super().__init__(in_english(message))
        self.message = message


class NeedsRestart(Refusal):
    """Only a starting agent can take it up."""

    def __init__(self, why: Words, config: Config, touched: Collection[Tag], harm: Sequence[str]) -> None:
        """`touched`: resources that it changes as well, which only a running agent can do.

        `harm`: what it would do to what is in service, with a restart or without; then the way out.
        """
        super().__init__(why)
        self.config, self.touched, self.harm = config, touched, harm


class ChangeValidator:
    """Holds configurations against the one in force, this host, and what runs anywhere."""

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

    async def read(self, text: str | None = None, name: str = "") -> Config:
        """The file, or a text that could stand there, from a file of that name; raises Refusal."""
        borne = self._context.config.borne
        source = Path(name) if name else self._context.config.source

        def load() -> Config:
            config = parse(read_text(source) if text is None else text, source, kits(), borne)
            return seen_by(self._context.me, config)

        try:
            config = await self._disk.do(load)
        except ConfigError as error:
            raise Refusal(str(error)) from error
        except OSError as error:
            raise Refusal(say("about", what=str(source), why=str(error.strerror))) from error
        if self._context.me not in config.cluster.nodes:  # alone: all else that differs comes of it
            me, nodes = self._context.me, sorted(config.cluster.nodes)
            raise Refusal(say("config-lacks-node", source=str(source), node=me, nodes=nodes))
        return config

    async def examine(self, config: Config) -> tuple[Plan, Mapping[Tag, Kit[Any]]]:
        """What it takes to put it in force, and its kits; raises Refusal."""
        for _ in range(LOOKS):  # something may be started or stopped meanwhile, as by the change before
            found, made = await self._examine(config)
            if self.plan(config) == found:
                return found, made
        raise Refusal(say("config-unsettled"))

    async def _examine(self, config: Config) -> tuple[Plan, Mapping[Tag, Kit[Any]]]:
        before, beginning = self._context.config, self._beginning
        await self._refuse_open_secrets(config)
        if stranded := "\n".join(stranded_by(self._node, config.cluster)):
            raise Refusal(stranded)
        found = self.plan(config)
        if reasons := [*found.restarts, *found.stops]:
            try:
                mistakes = await self._disk.do(lambda: list(cut_off_by(before, config)))
            except OSError as error:
                raise Refusal(say("about", what=str(config.key_file), why=str(error.strerror))) from error
            if mistakes:
                raise Refusal("\n".join(mistakes))  # alone: a restart would be refused for them
            if owners := self._owners_that_go_by(config):
                raise NeedsRestart(say("config-used-by-owners", nodes=owners), config, (), ())
            added = [tag for tag in config.resources if tag not in before.resources]
            touched = [*found.removed, *found.changed, *added] if self.active() else []
            why = "\n".join([*reasons, *found.refusals])
            if beginning is not None and beginning.refused_digest == config.digest:
                why = beginning.refused  # a restart alone was tried already
            raise NeedsRestart(why, config, touched, found.refusals)
        try:
            made = self._build_kits(config)
        except KitBroken as error:
            raise Refusal(str(error)) from error
        active = self.active()
        others = [tag for tag in made if before.resources.get(tag) != config.resources[tag]]
        if reasons := await objections(config.cluster, made, others, active):
            raise Refusal("\n".join(reasons))  # alone: a way to do it all the same would lead nowhere
        if reasons := [*found.refusals, *await self._against(config, found, made)]:
            raise Refusal("\n".join(reasons))
        return found, made

    def would(self, found: Plan, config: Config) -> Words:
        """What putting it in force would do here: one line for each thing that becomes of resources."""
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
        """What a text that may come into force is to the core, on every node; raises LookupError."""
        try:
            config = await self.read(text, name)
        except Refusal as refusal:
            raise LookupError(str(refusal)) from None
        found = self.plan(config)
        return ConfigReplaced(
            cluster=config.cluster,
            replaced=found.replaced,
            removed=found.removed,
            grown=found.grown,
            altered=altered(self._context.config, config),
        )

    async def after_others(self, config: Config, tags: Collection[Tag]) -> None:
        """Forget nothing that another node still runs as it was: what it touches could be started here, too.

        Raises Refusal.
        """
        until = self._context.clock.monotonic() + AGREE_S
        while behind := self._behind(config, tags):
            if self._context.clock.monotonic() > until:
                where = [say("resources-on", tags=list(each.tags), node=each.node) for each in behind]
                raise Refusal(say("config-peer-behind", clauses=where))
            await asyncio.sleep(AGREE_S / 20)

    def active(self) -> set[Tag]:
        """What runs here, or may."""
        return {tag for tag in self._context.config.resources if self._node.parts.resource_is_active(tag)}

    def plan(self, config: Config) -> Plan:
        return plan(self._context.config, config, in_service(self._node))

    async def _refuse_open_secrets(self, config: Config) -> None:
        """Take no fencing secret into force that other users can read; raises Refusal."""
        before = self._context.config
        try:
            exposed = await self._disk.do(lambda: exposed_by(config, before))
        except OSError as error:
            raise Refusal(say("secrets-unreadable", why=str(error.strerror))) from error
        if exposed:
            raise Refusal(join_lines(*(say("about", what="fencing", why=str(each)) for each in exposed)))

    async def _against(self, config: Config, found: Plan, made: Mapping[Tag, Kit[Any]]) -> list[str]:
        """Why what is in service wouldn't go on as it does."""
        notices = [each.notice for each in self._notices()]
        return await hurt_by(
            self._node, self._context.config, config, retuned=found.retuned, kits=made, notices=notices
        )

    def _owners_that_go_by(self, config: Config) -> list[NodeId]:
        """The owners of all that runs, where these are other nodes, and have this configuration in force."""
        known = self._context.cluster.peer_info()
        owners = sorted({each.node for each in in_service(self._node).values()})
        agreed = all(each in known and known[each].config_digest == config.digest for each in owners)
        return owners if agreed else []

    def _behind(self, config: Config, tags: Collection[Tag]) -> list[InService]:
        """Other nodes that run some of these and don't go by this configuration yet."""
        known = {name: each.config_digest for name, each in self._context.cluster.peer_info().items()}
        new = {config.digest, config.text_digest}
        there = [
            InService(each.node, sorted(set(each.tags).intersection(tags)))
            for each in in_service(self._node).values()
            if each.node != self._context.me and known.get(each.node) not in new
        ]
        return [each for each in there if each.tags]
