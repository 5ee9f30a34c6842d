"""Putting a changed configuration or key file in force, or saying why not; what is in force then stays.

Keeps:
- a file comes into force by these checks alone, whatever way it got here: by an operator's word, as it was
  saved, or found at a start;
- whatever can be refused is refused before anything is touched;
- only an operator's word takes anything out of service: not that a file was saved;
- what is in force is on this node's disk before it is;
- an unexpected failure between stopping resources for a change and activating it ends the agent.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Protocol

from agent.comm import keys
from agent.comm.keys import Keyring
from agent.config.diff import Plan
from agent.config.errors import ConfigError
from agent.config.load import read_text
from agent.config.model import Config
from agent.core.effects import Kind, Severity
from agent.core.events import Retiring
from agent.core.ids import Tag
from agent.core.node import Node
from agent.core.phrases import Phrase, Words, say
from agent.core.state import Activity
from agent.fencing.secretfiles import all_exposed
from agent.reconfig.active import KEYS, KeptDamaged, keep, read_kept, replace_source
from agent.reconfig.history import ConfigHistory, forget_restart
from agent.reconfig.impact import altered, ended_by, moved_by
from agent.reconfig.key_reload import KeyFile
from agent.reconfig.rejected_file import FileRefused, tell_refused
from agent.reconfig.rolling_restart import RollingRestart
from agent.reconfig.startup import StartupConfig
from agent.reconfig.validation import ChangeValidator, NeedsRestart, Refusal
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result, Status, join_lines
from agent.runtime.supervisor import FatalError
from agent.system.blocking import Disk
from agent.system.clock import boottime_ms
from recovery_kits.contract import Kit

READ_LIMIT_S = 5.0
ANSWER_S = 8.0  # an operator is told by then, if only that it goes on
CHECK_LIMIT_S = 40.0  # of what is only looked at: a machine that is slow has nothing against it
SETTLE_LIMIT_S = 5.0  # for a starting agent to know what runs, when an operator asks meanwhile
LOOK_S = 0.05


class ConfigTarget(Protocol):
    """The capability to replace the running agent's configuration."""

    @property
    def node(self) -> Node:
        """The core, whose state decides whether a change is safe."""

    def feed(self, event: Retiring) -> None:
        """Take the listed resources out of service. An empty list cancels that."""

    def adopt(
        self,
        config: Config,
        kits: Mapping[Tag, Kit[Any]],
        changed: tuple[Tag, ...],
        *,
        grown: tuple[Tag, ...],
        altered: tuple[Tag, ...],
    ) -> None:
        """Activate a validated configuration."""

    def reword(self, config: Config) -> None:
        """Replace the text of the active configuration with an equivalent one."""

    def abort(self, defect: Exception) -> None:
        """End the agent with `defect`."""


class Reloader:
    """Reloads one agent's configuration and its keys."""

    def __init__(
        self,
        context: ServiceContext,
        target: ConfigTarget,
        disk: Disk,
        *,
        judge: ChangeValidator,
        key_file: KeyFile,
        renewal: RollingRestart,
        book: ConfigHistory,
        beginning: StartupConfig | None,
    ) -> None:
        self._context, self._target, self._disk, self._source = context, target, disk, context.config.source
        self.judge, self.key_file, self.renewal, self.book = judge, key_file, renewal, book
        self.loaded_time = time.time()  # of the configuration in force
        self.refused: FileRefused | None = None  # as long as the file isn't what is in force
        self.unkept = ""  # why what is in force isn't on disk for the next start
        if beginning is not None and beginning.refused:
            self.refused = FileRefused(beginning.refused, time.time(), beginning.refused_digest)
        self._has_begun = self._secrets_checked = False
        self._one_at_a_time = asyncio.Lock()
        self._under_way = set[asyncio.Task[Result]]()

    async def begin(self) -> None:
        """Store the active configuration, and reload the files once it is known what runs.

        A restart of the reload task calls this again, which does not repeat the startup notices.
        """
        is_first, self._has_begun = not self._has_begun, True
        if self.refused is not None and is_first:
            self._tell_refused(self.refused.why, self.refused.digest)
        await self.keep()
        if not self._secrets_checked:
            self._secrets_checked = True
            await self._tell_exposed()
        await self._settled(self._context.config.cluster.startup_grace_ms / 1_000 + SETTLE_LIMIT_S)
        await self.changed()

    async def _tell_exposed(self) -> None:
        """An agent goes on with secrets that it went by before, whoever can read them."""
        levels = self._context.config.fencing_levels
        with suppress(OSError):
            for each in await self._disk.do(lambda: all_exposed(levels)):
                self._context.emit(Kind.UNGUARDED, Severity.ALARM, say("secret-exposed", file=str(each)))

    async def keep(self) -> None:
        """Have what is in force on disk for the next start; `unkept` says why it isn't."""
        async with self._one_at_a_time:
            config, ring, before = self._context.config, self.key_file.active, self.unkept
            try:
                await self._disk.do(lambda: self._keep_if_new(config, ring))
            except OSError as error:
                self.unkept = f"{self._context.state_dir}: {error.strerror}"
            else:
                self.unkept = ""
        if self.unkept and not before:
            self._context.emit(Kind.STORE_FAILED, Severity.ALARM, say("config-not-saved", why=self.unkept))
        elif before and not self.unkept:
            self._context.emit(Kind.STORE_MENDED, Severity.INFO, say("config-saved"))

    async def reload(self) -> Result:
        """Read both files, by an operator's word; put in force what is right and may replace the old."""
        return await self._begun(self._reload_all())

    async def apply(self, text: str) -> Result:
        """The same of a text that is written into the file for it; if refused, the file is as before."""
        return await self._begun(self._apply(text))

    async def take_up(self, text: str) -> Result:
        """Apply `text` and wait for the result. The change continues if the caller is cancelled."""
        return await asyncio.shield(self._start(self._apply(text)))

    def _start(self, reloading: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        work = asyncio.create_task(reloading, name="reload")
        self._under_way.add(work)
        work.add_done_callback(self._under_way.discard)
        return work

    async def _begun(self, reloading: Coroutine[Any, Any, Result]) -> Result:
        work = self._start(reloading)
        await asyncio.wait({work}, timeout=ANSWER_S)
        if work.done():
            return work.result()
        return Result(Status.PENDING, say("reload-in-progress"))

    async def preview(self, text: str | None = None, name: str = "") -> Result:
        """What `reload` would do, or `apply` with a text from a file of that name; or why it wouldn't.

        The answer may take `CHECK_LIMIT_S`.
        """
        try:
            async with asyncio.timeout(CHECK_LIMIT_S):
                return await self._preview(text, name)
        except TimeoutError:
            return Result.rejected(say("preview-timed-out", seconds=f"{CHECK_LIMIT_S:g}"))

    async def _preview(self, text: str | None, name: str) -> Result:
        async with self._one_at_a_time:
            await self._settled(SETTLE_LIMIT_S)
            try:
                config = await self.judge.read(text, name)
                if config.digest == self._context.config.digest:
                    same = say("would-change-nothing", source=str(self._source), digest=config.digest)
                    if config.text != self._context.config.text:
                        same = say("would-change-comments", digest=config.digest)
                    return Result.done(same)
                found, _ = await self.judge.examine(config)
            except NeedsRestart as refusal:
                if text is None:
                    return Result.rejected(refusal.message)
                return await self.renewal.foresee(refusal)
            except Refusal as refusal:
                return Result.rejected(refusal.message)
        warnings = _new_notes(self._context.config, config)
        return Result.done(self.judge.would(found, config), warnings=warnings)

    async def is_edited(self) -> bool:
        """Does the file say anything else than what is in force? Also if it can't be read."""
        try:
            return await self._disk.do(lambda: read_text(self._source)) != self._context.config.text
        except (ConfigError, OSError):
            return True

    async def changed(self) -> None:
        """One of the files was written: reload it, unless it says the same."""
        try:
            text = await self._disk.do(lambda: read_text(self._source))
            resumes = await self._disk.do(lambda: self.renewal.resumes(text))
        except (ConfigError, OSError):
            text, resumes = "", False  # the reload will say why
        async with self._one_at_a_time:
            if self.renewal.next is not None and text == self.renewal.next.text:
                return  # its turn comes
            if text != self._context.config.text:
                await self._reload(asked=False, may_restart=lambda _: resumes)
            else:
                self.refused = None
                await self._drop_what_waits()
            await self.key_file.reload(asked=False)

    async def _reload_all(self) -> Result:
        async with self._one_at_a_time:
            await self._settled(SETTLE_LIMIT_S)
            result = await self._reload(asked=True)
            ring = await self.key_file.reload(asked=True)
        if ring is None:
            return result
        status = result.status if ring.accepted else Status.REJECTED
        return Result(status, say("clauses", clauses=(result.message, ring.message)), result.warnings)

    async def _apply(self, text: str) -> Result:
        async with self._one_at_a_time:
            await self._settled(SETTLE_LIMIT_S)
            in_force = self._context.config.text
            try:
                put_back, edits = await self._disk.do(lambda: replace_source(self._source, text, in_force))
            except OSError as error:
                return Result.rejected(
                    say("config-unwritable", source=str(self._source), why=str(error.strerror))
                )
            # Whatever else was asked before; what has come in between it waits for.
            result = await self._reload(
                asked=True, may_restart=lambda needs: not (needs.touched or needs.harm)
            )
            if not result.accepted:
                with suppress(OSError):  # then it is told as refused, for as long as it stands there
                    await self._disk.do(put_back)
            elif edits is not None:
                lost = say("config-edits-saved", source=str(self._source), copy=str(edits))
                return replace(result, message=join_lines(result.message, lost))
            return result

    async def _reload(
        self, *, asked: bool, may_restart: Callable[[NeedsRestart], bool] = lambda _: False
    ) -> Result:
        digest, before = "", self._context.config
        try:
            config = await self.judge.read()
            digest = config.digest
            try:
                status, message = Status.DONE, await self._put_in_force(config, asked=asked)
                await self._drop_what_waits()
            except NeedsRestart as refusal:
                if not may_restart(refusal):
                    raise
                self.renewal.begin(config)
                with suppress(OSError):  # then an agent that is killed before its turn says what to do
                    await self._disk.do(self.renewal.note)
                status, message = Status.PENDING, say("restart-for-config")
        except Refusal as refusal:
            self._tell_refused(refusal.message, digest, again=asked)
            return Result.rejected(refusal.message)
        self.refused = None
        return Result(status, message, _new_notes(before, config))

    async def _drop_what_waits(self) -> None:
        """Another configuration is in force: what was to begin with the next restart is out of date."""
        if self.renewal.next is not None:
            self.renewal.next = None
            with suppress(OSError):  # then one node may take it up again, if its file says so again
                await self._disk.do(lambda: forget_restart(self._context.state_dir))

    def _tell_refused(self, why: Words, digest: str, *, again: bool = True) -> None:
        stays = say("config-stays")
        self.refused = replace(
            tell_refused(self._context.emit, stays, why, self.refused, again=again), digest=digest
        )

    async def _put_in_force(self, config: Config, *, asked: bool) -> Words:
        target, before = self._target, self._context.config
        if config.digest == before.digest:
            if config.text == before.text:
                return say("changed-nothing", source=str(self._source), digest=config.digest)
            await self._keep(config)
            target.reword(config)
            return say("changed-comments", digest=config.digest)
        found, made = await self.judge.examine(config)
        serving = [tag for tag in found.retiring if _serves(target.node, tag)]
        if serving and not asked:
            raise Refusal(say("saving-stops-no-resource", tags=serving))
        if (ends := ended_by(before, config)) and not asked:
            raise Refusal(say("saving-stops-no-pool", clauses=ends))
        moves = moved_by(target.node, config.cluster)
        if moves and not asked:
            raise Refusal(say("saving-moves-nothing", clauses=moves))
        await self.judge.after_others(config, found.retiring)
        active = self.judge.active()
        with self._critical():
            await self._commit(config, found, made)
        self.loaded_time = time.time()
        self._context.emit(
            Kind.CONFIG_LOADED, Severity.INFO, say("config-in-force", which=self.book.enter(config))
        )
        return say(
            "clauses", clauses=[say("config-activated", digest=config.digest), *_did(found, active), *moves]
        )

    @contextmanager
    def _critical(self) -> Iterator[None]:
        """End the agent if the block is interrupted by anything but a Refusal.

        Resources may be stopped by then, and either configuration may be stored. The next run of the agent
        makes the resources match the stored one.
        """
        try:
            yield
        except Refusal:
            raise
        except BaseException as error:
            fatal = FatalError(f"a configuration change was interrupted: {error!r}")
            fatal.__cause__ = error
            self._target.abort(fatal)
            if isinstance(error, Exception):
                raise fatal from error
            raise

    async def _commit(self, config: Config, found: Plan, made: Mapping[Tag, Kit[Any]]) -> None:
        """Stop the resources that `config` retires, store it and activate it, or undo and raise Refusal."""
        target, before = self._target, self._context.config
        await self._take_out(target.node, found.retiring)
        try:
            await self._keep(config)
        except Refusal:
            target.feed(Retiring(boottime_ms(), ()))
            raise
        after = self.judge.plan(config)  # something may have started while it was taken out or written
        started = sorted(self.judge.active().intersection(after.retiring))
        reasons: list[Words] = [*after.refusals, *(say("started-meanwhile", tag=tag) for tag in started)]
        if target.node.state.stopping:
            # It would check nothing that is new, and the next agent couldn't know that this doesn't run.
            reasons.append(say("reload-while-stopping"))
        if reasons:
            target.feed(Retiring(boottime_ms(), ()))
            await self._keep(before)
            raise Refusal(join_lines(*reasons))
        target.adopt(config, made, changed=found.replaced, grown=found.grown, altered=altered(before, config))

    async def _keep(self, config: Config) -> None:
        """Have it on disk for the next start; raises Refusal."""
        directory, before, accepted_time = self._context.state_dir, self._context.config, time.time()
        refused = threading.Event()

        def write() -> None:
            keep(directory, config, accepted_time)
            if refused.is_set():  # the disk came back too late: it isn't what is in force
                keep(directory, before, self.loaded_time)

        try:
            await self._disk.do(write)
        except OSError as error:
            refused.set()
            raise Refusal(
                say("config-unsavable", directory=str(directory), why=str(error.strerror))
            ) from error

    async def _take_out(self, node: Node, tags: tuple[Tag, ...]) -> None:
        """Take just these out of service here; raises Refusal when one can't be, and then all are back."""
        if not any(map(node.parts.resource_is_active, tags)):
            return
        limits_ms = [
            each.limits.remove_ms
            for spec in node.state.cluster.hierarchies
            for each in spec.resources
            if each.tag in tags
        ]
        until = boottime_ms() + sum(limits_ms) + 1_000 * len(limits_ms)
        self._target.feed(Retiring(boottime_ms(), tags))
        while active := [tag for tag in tags if node.parts.resource_is_active(tag)]:
            lives = [each.resources for each in node.state.hierarchies.values()]
            stays = [tag for each in lives for tag in active if tag in each and not each[tag].retiring]
            if stays or boottime_ms() > until:
                self._target.feed(Retiring(boottime_ms(), ()))
                raise Refusal(say("config-cannot-stop", tags=stays or active))
            await asyncio.sleep(LOOK_S)

    async def _settled(self, within_s: float) -> None:
        """Wait until it is known what runs here and elsewhere, but no longer than that."""
        until = asyncio.get_running_loop().time() + within_s
        while asyncio.get_running_loop().time() < until:
            if all(each.probed and each.life.settled for each in self._target.node.parts.machines.values()):
                return
            await asyncio.sleep(LOOK_S)

    def _keep_if_new(self, config: Config, ring: Keyring) -> None:
        directory = self._context.state_dir
        try:
            kept = read_kept(directory)
        except KeptDamaged:
            kept = None
        if kept is None or kept.text != config.text or not kept.hierarchies:
            keep(directory, config, self.loaded_time)
        try:
            same = keys.load(directory / KEYS).ids == ring.ids
        except keys.KeyFileError:
            same = False
        if not same:
            ring.keep(directory / KEYS)


def _serves(node: Node, tag: Tag) -> bool:
    """Is it in service, here or elsewhere? What failed to start here may only have left something behind."""
    lives = [each.resources[tag] for each in node.state.hierarchies.values() if tag in each.resources]
    return all(life.activity is not Activity.UNKNOWN or not life.failed_why for life in lives)


def _new_notes(before: Config, after: Config) -> tuple[str, ...]:
    return tuple(each for each in after.notes if each not in before.notes)


def _did(found: Plan, active: Collection[Tag]) -> Iterator[Phrase]:
    if restarted := [tag for tag in found.replaced if tag in active]:
        yield say("resources-restarted", tags=restarted)
    if deleted := [tag for tag in found.removed if tag in active]:
        yield say("resources-deleted", tags=deleted)
