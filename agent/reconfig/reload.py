"""Reloading of the configuration file and key file on one node.

If a change is rejected, the reason is reported and the active configuration stays as it is.

Invariants:
- A file passes the same checks whether an operator requested the reload, the file was saved, or a starting
  agent found it changed.
- Every check that can reject a change in advance runs before any resource is touched.
- Only an operator's command takes a resource out of service. Saving the file never does.
- A configuration is saved on this node's disk before it is activated.
- An unexpected failure between stopping resources for a change and activating it terminates the agent.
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
ANSWER_S = 8.0  # After this time, the operator gets the response that the reload is still in progress.
CHECK_LIMIT_S = 40.0  # This is generous, because a slow host is no reason to reject a configuration.
SETTLE_LIMIT_S = 5.0  # the time that a reload waits for a starting agent to learn which resources are running
LOOK_S = 0.05


class ConfigTarget(Protocol):
    """The capability to replace the running agent's configuration."""

    @property
    def node(self) -> Node:
        """Return the core state machine, whose state determines whether a change is safe."""

    def feed(self, event: Retiring) -> None:
        """Have the core take the event's resources out of service. An empty list cancels the request."""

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
        """Replace the active configuration's text with one that differs only in comments or layout."""

    def abort(self, defect: Exception) -> None:
        """Terminate the agent with the exception `defect`."""


class Reloader:
    """Validates, saves and activates changes to one node's configuration and keys, one change at a time."""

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
        self.loaded_time = time.time()  # the Unix time at which the active configuration was loaded
        self.refused: FileRefused | None = None  # set while the current configuration file is rejected
        self.unkept = ""  # the reason why the active configuration could not be saved, or ""
        if beginning is not None and beginning.refused:
            self.refused = FileRefused(beginning.refused, time.time(), beginning.refused_digest)
        self._has_begun = self._secrets_checked = False
        self._one_at_a_time = asyncio.Lock()
        self._under_way = set[asyncio.Task[Result]]()

    async def begin(self) -> None:
        """Save the active configuration, then reload the files once the state of all resources is known.

        A restart of the reload task calls this method again, which does not repeat the startup notices.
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
        """Raise an alarm for each fencing secret file that other users can read.

        The agent continues to use such a secret, because it is part of the configuration that was already
        active.
        """
        levels = self._context.config.fencing_levels
        with suppress(OSError):
            for exposed in await self._disk.do(lambda: all_exposed(levels)):
                self._context.emit(Kind.UNGUARDED, Severity.ALARM, say("secret-exposed", file=str(exposed)))

    async def keep(self) -> None:
        """Save the active configuration and keys for the next start, unless they are already saved.

        A failure sets `save_error` and raises an alarm, which the next successful call clears.
        """
        async with self._one_at_a_time:
            config, keyring, previous_error = self._context.config, self.key_file.active, self.unkept
            try:
                await self._disk.do(lambda: self._keep_if_new(config, keyring))
            except OSError as error:
                self.unkept = f"{self._context.state_dir}: {error.strerror}"
            else:
                self.unkept = ""
        if self.unkept and not previous_error:
            self._context.emit(Kind.STORE_FAILED, Severity.ALARM, say("config-not-saved", why=self.unkept))
        elif previous_error and not self.unkept:
            self._context.emit(Kind.STORE_MENDED, Severity.INFO, say("config-saved"))

    async def reload(self) -> Result:
        """Reload the configuration file and the key file at an operator's request.

        Return a PENDING result if the reload takes longer than `RESPONSE_TIMEOUT_S`. The reload then
        continues in the background.
        """
        return await self._begun(self._reload_all())

    async def apply(self, text: str) -> Result:
        """Write `text` to the configuration file and activate it, or restore the file on rejection.

        Return a PENDING result if the change takes longer than `RESPONSE_TIMEOUT_S`. The change then
        continues in the background.
        """
        return await self._begun(self._apply(text))

    async def take_up(self, text: str) -> Result:
        """Write `text` to the configuration file, activate it, and wait for the result without a timeout.

        The previous file is restored if the change is rejected. The change continues if the caller is
        cancelled.
        """
        return await asyncio.shield(self._start(self._apply(text)))

    def _start(self, reloading: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        task = asyncio.create_task(reloading, name="reload")
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)
        return task

    async def _begun(self, reloading: Coroutine[Any, Any, Result]) -> Result:
        """Run a reload as a task, and return its result or, after `RESPONSE_TIMEOUT_S`, a PENDING result."""
        task = self._start(reloading)
        await asyncio.wait({task}, timeout=ANSWER_S)
        if task.done():
            return task.result()
        return Result(Status.PENDING, say("reload-in-progress"))

    async def preview(self, text: str | None = None, name: str = "") -> Result:
        """Validate a configuration without activating it, and return its effects or its rejection.

        Without `text`, this is a dry run of `reload`. With `text`, it is a dry run of `apply`, and `name` is
        the file name for error messages. The call can take up to `PREVIEW_TIMEOUT_S`.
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
                await self.judge.check_readable_everywhere(config)
                if config.digest == self._context.config.digest:
                    summary = say("would-change-nothing", source=str(self._source), digest=config.digest)
                    if config.text != self._context.config.text:
                        summary = say("would-change-comments", digest=config.digest)
                    return Result.done(summary)
                plan, _ = await self.judge.examine(config)
            except NeedsRestart as error:
                if text is None:
                    return Result.rejected(error.message)
                return await self.renewal.foresee(error)
            except Refusal as error:
                return Result.rejected(error.message)
        warnings = _new_notes(self._context.config, config)
        return Result.done(self.judge.would(plan, config), warnings=warnings)

    async def is_edited(self) -> bool:
        """Return whether the configuration file differs from the active text or cannot be read."""
        try:
            return await self._disk.do(lambda: read_text(self._source)) != self._context.config.text
        except (ConfigError, OSError):
            return True

    async def changed(self) -> None:
        """Reload the configuration file and the key file after one of them was written, if they have changed.

        No operator requested this reload, so a change that would stop or move a resource is rejected.
        """
        try:
            text = await self._disk.do(lambda: read_text(self._source))
            resumes = await self._disk.do(lambda: self.renewal.resumes(text))
        except (ConfigError, OSError):
            text, resumes = "", False  # The reload below reports the error.
        async with self._one_at_a_time:
            if self.renewal.next is not None and text == self.renewal.next.text:
                return  # This text is already waiting for its rolling restart.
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
            key_result = await self.key_file.reload(asked=True)
        if key_result is None:
            return result
        status = result.status if key_result.accepted else Status.REJECTED
        return Result(status, say("clauses", clauses=(result.message, key_result.message)), result.warnings)

    async def _apply(self, text: str) -> Result:
        async with self._one_at_a_time:
            await self._settled(SETTLE_LIMIT_S)
            active_text = self._context.config.text
            try:
                restore_file, backup = await self._disk.do(
                    lambda: replace_source(self._source, text, active_text)
                )
            except OSError as error:
                return Result.rejected(
                    say("config-unwritable", source=str(self._source), why=str(error.strerror))
                )
            # The first phase of the apply checked the other conditions for a restart. If one of them has
            # ceased to hold since, the rolling restart waits for it.
            result = await self._reload(
                asked=True, previewed=True, may_restart=lambda needs: not (needs.touched or needs.harm)
            )
            if not result.accepted:
                with suppress(OSError):  # If this fails, the file is reported as rejected until it changes.
                    await self._disk.do(restore_file)
            elif backup is not None:
                backup_note = say("config-edits-saved", source=str(self._source), copy=str(backup))
                return replace(result, message=join_lines(result.message, backup_note))
            return result

    async def _reload(
        self,
        *,
        asked: bool,
        previewed: bool = False,
        may_restart: Callable[[NeedsRestart], bool] = lambda _: False,
    ) -> Result:
        """Read the configuration file, and activate it, schedule a rolling restart for it, or reject it.

        `explicit` means that an operator requested the change. `may_restart` decides whether a change that
        requires a restart is scheduled or rejected. `previewed` means that the cluster has already accepted
        the text, so the other nodes can read it.
        """
        digest, before = "", self._context.config
        try:
            config = await self.judge.read()
            digest = config.digest
            if not previewed:
                await self.judge.check_readable_everywhere(config)
            try:
                status, summary = Status.DONE, await self._put_in_force(config, asked=asked)
                await self._drop_what_waits()
            except NeedsRestart as error:
                if not may_restart(error):
                    raise
                self.renewal.begin(config)
                # Without this record, an agent that is killed before its turn reports the manual steps.
                with suppress(OSError):
                    await self._disk.do(self.renewal.note)
                status, summary = Status.PENDING, say("restart-for-config")
        except Refusal as error:
            self._tell_refused(error.message, digest, again=asked)
            return Result.rejected(error.message)
        self.refused = None
        return Result(status, summary, _new_notes(before, config))

    async def _drop_what_waits(self) -> None:
        """Cancel a pending rolling restart, because a later change has superseded its configuration."""
        if self.renewal.next is not None:
            self.renewal.next = None
            # A leftover record only matters if the file gets the same text again: this node then restarts.
            with suppress(OSError):
                await self._disk.do(lambda: forget_restart(self._context.state_dir))

    def _tell_refused(self, why: Words, digest: str, *, again: bool = True) -> None:
        consequence = say("config-stays")
        self.refused = replace(
            tell_refused(self._context.emit, consequence, why, self.refused, again=again), digest=digest
        )

    async def _put_in_force(self, config: Config, *, asked: bool) -> Words:
        """Validate and activate `config`, and return a summary. Raise ConfigRejectedError if it is rejected.

        Unless an operator requested the change (`explicit`), it may not stop a resource or a pool instance,
        or move a hierarchy.
        """
        target, before = self._target, self._context.config
        if config.digest == before.digest:
            if config.text == before.text:
                return say("changed-nothing", source=str(self._source), digest=config.digest)
            await self._keep(config)
            target.reword(config)
            return say("changed-comments", digest=config.digest)
        plan, kits = await self.judge.examine(config)
        serving = [tag for tag in plan.retiring if _serves(target.node, tag)]
        if serving and not asked:
            raise Refusal(say("saving-stops-no-resource", tags=serving))
        if (stopped_pools := ended_by(before, config)) and not asked:
            raise Refusal(say("saving-stops-no-pool", clauses=stopped_pools))
        moves = moved_by(target.node, config.cluster)
        if moves and not asked:
            raise Refusal(say("saving-moves-nothing", clauses=moves))
        await self.judge.after_others(config, plan.retiring)
        active = self.judge.active()
        with self._critical():
            await self._commit(config, plan, kits)
        self.loaded_time = time.time()
        self._context.emit(
            Kind.CONFIG_LOADED, Severity.INFO, say("config-in-force", which=self.book.enter(config))
        )
        return say(
            "clauses", clauses=[say("config-activated", digest=config.digest), *_did(plan, active), *moves]
        )

    @contextmanager
    def _critical(self) -> Iterator[None]:
        """Terminate the agent if the block is interrupted by anything other than a ConfigRejectedError.

        Resources may have been stopped by then, and either configuration may be saved. The next run of the
        agent makes the resources match the saved configuration.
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
        """Stop the resources that `config` replaces or removes, then save and activate it.

        If a step fails, roll back and raise ConfigRejectedError.
        """
        target, before = self._target, self._context.config
        await self._take_out(target.node, found.retiring)
        try:
            await self._keep(config)
        except Refusal:
            target.feed(Retiring(boottime_ms(), ()))
            raise
        # A resource may have started while others were being stopped or the configuration was being saved.
        after = self.judge.plan(config)
        started = sorted(self.judge.active().intersection(after.retiring))
        reasons: list[Words] = [*after.refusals, *(say("started-meanwhile", tag=tag) for tag in started)]
        if target.node.state.stopping:
            # A stopping agent would not check the new resources, so its next run could not know that they
            # are not running.
            reasons.append(say("reload-while-stopping"))
        if reasons:
            target.feed(Retiring(boottime_ms(), ()))
            await self._keep(before)
            raise Refusal(join_lines(*reasons))
        target.adopt(config, made, changed=found.replaced, grown=found.grown, altered=altered(before, config))

    async def _keep(self, config: Config) -> None:
        """Save `config` for the next start. Raise ConfigRejectedError if the write fails or times out."""
        directory, before, accepted_time = self._context.state_dir, self._context.config, time.time()
        abandoned = threading.Event()

        def write() -> None:
            keep(directory, config, accepted_time)
            if abandoned.is_set():  # The write finished after its timeout, so the change was rejected.
                keep(directory, before, self.loaded_time)

        try:
            await self._disk.do(write)
        except OSError as error:
            abandoned.set()
            raise Refusal(
                say("config-unsavable", directory=str(directory), why=str(error.strerror))
            ) from error

    async def _take_out(self, node: Node, tags: tuple[Tag, ...]) -> None:
        """Stop exactly the resources in `tags` on this node, and wait until they are out of service.

        If one fails to stop in time, have the core restore all of them, and raise ConfigRejectedError.
        """
        if not any(map(node.parts.resource_is_active, tags)):
            return
        timeouts_ms = [
            resource.limits.remove_ms
            for spec in node.state.cluster.hierarchies
            for resource in spec.resources
            if resource.tag in tags
        ]
        deadline = boottime_ms() + sum(timeouts_ms) + 1_000 * len(timeouts_ms)
        self._target.feed(Retiring(boottime_ms(), tags))
        while active := [tag for tag in tags if node.parts.resource_is_active(tag)]:
            records = [hierarchy.resources for hierarchy in node.state.hierarchies.values()]
            stuck = [
                tag for by_tag in records for tag in active if tag in by_tag and not by_tag[tag].retiring
            ]
            if stuck or boottime_ms() > deadline:
                self._target.feed(Retiring(boottime_ms(), ()))
                raise Refusal(say("config-cannot-stop", tags=stuck or active))
            await asyncio.sleep(LOOK_S)

    async def _settled(self, within_s: float) -> None:
        """Wait up to `timeout_s` until the agent knows which resources run on this node and on its peers."""
        deadline = asyncio.get_running_loop().time() + within_s
        while asyncio.get_running_loop().time() < deadline:
            if all(
                machine.probed and machine.life.settled
                for machine in self._target.node.parts.machines.values()
            ):
                return
            await asyncio.sleep(LOOK_S)

    def _keep_if_new(self, config: Config, ring: Keyring) -> None:
        directory = self._context.state_dir
        try:
            saved = read_kept(directory)
        except KeptDamaged:
            saved = None
        if saved is None or saved.text != config.text or not saved.hierarchies:
            keep(directory, config, self.loaded_time)
        try:
            keys_are_saved = keys.load(directory / KEYS).ids == ring.ids
        except keys.KeyFileError:
            keys_are_saved = False
        if not keys_are_saved:
            ring.keep(directory / KEYS)


def _serves(node: Node, tag: Tag) -> bool:
    """Return whether stopping a resource could interrupt service on this node or on another.

    That is assumed unless the resource has failed on this node and its state is unknown. Stopping it then
    only cleans up after a failed start.
    """
    records = [
        hierarchy.resources[tag]
        for hierarchy in node.state.hierarchies.values()
        if tag in hierarchy.resources
    ]
    return all(record.activity is not Activity.UNKNOWN or not record.failed_why for record in records)


def _new_notes(before: Config, after: Config) -> tuple[str, ...]:
    """Return the configuration warnings that `after` has and `before` does not."""
    return tuple(note for note in after.notes if note not in before.notes)


def _did(found: Plan, active: Collection[Tag]) -> Iterator[Phrase]:
    """Yield messages that list the `active` resources that a configuration change restarted or deleted."""
    if restarted := [tag for tag in found.replaced if tag in active]:
        yield say("resources-restarted", tags=restarted)
    if deleted := [tag for tag in found.removed if tag in active]:
        yield say("resources-deleted", tags=deleted)
