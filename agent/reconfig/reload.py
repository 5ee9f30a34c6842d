"""Reloading of the configuration file and key file on one node.

If a change is rejected, the reason is reported and the active configuration stays as it is.

Invariants:
- A file passes the same checks whether an operator requested the reload, the file was saved, or a starting
  agent found it changed.
- Every check that can reject a change in advance runs before any resource is touched.
- Only an operator's command takes a resource out of service. Saving the file never does.
- A configuration is saved on this node's disk before it is activated.
- A disk error or timeout is no verdict on a file. The file is examined again until there is one.
- An unexpected failure between stopping resources for a change and activating it terminates the agent.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from agent.api.reports.condition_view import CONFIG_FILE
from agent.api.requests.overrides import OVERRIDES, TAKE_ADDRESS
from agent.comm import keys
from agent.comm.keys import Keyring
from agent.config.diff import Plan
from agent.config.errors import ConfigError
from agent.config.load import read_text
from agent.config.model import Config
from agent.config.records import describe_lost
from agent.core.effects import Kind, Severity
from agent.core.events import Retiring
from agent.core.ids import Tag
from agent.core.node import Node
from agent.core.state import Activity
from agent.core.text.output import attach_output, with_output
from agent.core.text.phrases import Phrase, Text, message
from agent.executor.starts.start_guards import describe_abandoned_guards
from agent.fencing.secretfiles import all_exposed_secrets
from agent.reconfig.active import (
    SAVED_KEYS_FILE,
    SavedConfigDamagedError,
    read_saved_config,
    replace_config_file,
    save_config,
)
from agent.reconfig.addresses.taken import AddressVerdict
from agent.reconfig.consequences.impact import (
    altered_resources,
    describe_moves,
    describe_stopped_pools,
    stop_timeout_s,
)
from agent.reconfig.history import ConfigHistory, PendingVersion, read_pending_restart, save_pending_restart
from agent.reconfig.key_reload import KeyFile
from agent.reconfig.rejected_file import FileRejection, report_rejection
from agent.reconfig.rolling_restart import RollingRestart
from agent.reconfig.startup import StartupConfig
from agent.reconfig.validation import (
    ChangeValidator,
    ConfigRejectedError,
    ResourcesRejectedError,
    RestartRequiredError,
)
from agent.runtime.context import ServiceContext
from agent.runtime.request_status import Status
from agent.runtime.result import Result, join_lines
from agent.runtime.supervisor import FatalError
from agent.system.blocking import DiskRunner
from agent.system.clock import boottime_ms
from recovery_kits.contract import Kit

READ_TIMEOUT_S = 30.0  # for one disk operation or one parse, which a busy host can delay for seconds
STOPPED_SAVE_TIMEOUT_S = 5.0  # the time for which resources that a change has stopped wait for the disk
MAX_BACKOFF_FACTOR = 128
RESPONSE_TIMEOUT_S = (
    8.0  # After this time, the operator gets the response that the reload is still in progress.
)
PREVIEW_TIMEOUT_S = 40.0  # This is generous, because a slow host is no reason to reject a configuration.
SETTLE_TIMEOUT_S = (
    5.0  # the time that a reload waits for a starting agent to learn which resources are running
)
POLL_INTERVAL_S = 0.05

_EXPOSED, _UNSAVED = (Kind.UNGUARDED, "fencing secrets"), (Kind.STORE_FAILED, "configuration")


class ConfigTarget(Protocol):
    """The capability to replace the running agent's configuration."""

    @property
    def node(self) -> Node:
        """Return the core state machine, whose state determines whether a change is safe."""

    def feed(self, event: Retiring) -> None:
        """Have the core take the event's resources out of service. An empty list cancels the request."""

    def activate_config(
        self,
        config: Config,
        kits: Mapping[Tag, Kit[Any]],
        changed: tuple[Tag, ...],
        *,
        grown: tuple[Tag, ...],
        altered: tuple[Tag, ...],
    ) -> None:
        """Activate a validated configuration."""

    def update_config_text(self, config: Config) -> None:
        """Replace the active configuration's text with one that differs only in comments or layout."""

    def abort(self, defect: Exception) -> None:
        """Terminate the agent with the exception `defect`."""


class Reloader:
    """Validates, saves and activates changes to one node's configuration and keys, one change at a time."""

    def __init__(
        self,
        context: ServiceContext,
        target: ConfigTarget,
        disk: DiskRunner,
        *,
        validator: ChangeValidator,
        key_file: KeyFile,
        rolling_restart: RollingRestart,
        history: ConfigHistory,
        startup: StartupConfig | None,
        check_operations: Callable[[Config], Awaitable[str]],
    ) -> None:
        # Returns the reason why a guided operation forbids a change to a configuration, or "".
        self.check_operations = check_operations
        self._context, self._target, self._disk, self._source = context, target, disk, context.config.source
        self.validator, self.key_file, self.rolling_restart, self.history = (
            validator,
            key_file,
            rolling_restart,
            history,
        )
        self.loaded_time = time.time()  # the Unix time at which the active configuration was loaded
        self.rejection: FileRejection | None = None  # set while the current configuration file is rejected
        if startup is not None and startup.rejection_reason:
            self.rejection = FileRejection(startup.rejection_reason, time.time(), startup.rejected_digest)
        self._backoff = dict[str, int]()  # the factor of the latest change that stopped resources, by digest
        self._needs_retry = False  # whether the disk kept the file from being activated or restored
        self._started = False
        # The coordinator's test of whether a peer has a configuration as a later cluster-wide version.
        self.is_committed: Callable[[Config], Awaitable[bool]] | None = None
        self._lock = asyncio.Lock()
        self._tasks = set[asyncio.Task[Result]]()
        self._latest_reload: asyncio.Task[Result] | None = None

    async def start(self) -> None:
        """Save the active configuration, then reload the files once the state of all resources is known.

        A restart of the reload task calls this method again, which does not repeat the startup notices.
        """
        is_first, self._started = not self._started, True
        if self.rejection is not None and is_first:
            self._report_rejection(
                with_output(self.rejection.reason, self.rejection.output), self.rejection.digest
            )
        await self.save_active()
        await self._report_exposed_secrets()
        await self._wait_until_settled(
            self._context.config.cluster.startup_grace_ms / 1_000 + SETTLE_TIMEOUT_S
        )
        await self.handle_file_change(allow=(TAKE_ADDRESS,))  # A starting agent tests no address.

    async def _report_exposed_secrets(self) -> None:
        """Raise an alarm while other users can read a fencing secret file.

        The agent continues to use such a secret, because it is part of the configuration that was already
        active.
        """
        levels = self._context.config.fencing_levels
        with suppress(OSError):
            if exposed := await self._disk.run(lambda: all_exposed_secrets(levels)):
                self._context.conditions.set(*_EXPOSED, message("secret-exposed", file="; ".join(exposed)))
            else:
                self._context.conditions.clear(*_EXPOSED)

    async def save_active(self) -> None:
        """Save the active configuration and keys for the next start, unless they are already saved.

        A failure raises an alarm, which the next successful call clears.
        """
        async with self._lock:
            config, keyring = self._context.config, self.key_file.active
            try:
                await self._disk.run(lambda: self._save_if_changed(config, keyring))
            except OSError as error:
                reason = f"{self._context.state_dir}: {error.strerror}"
                self._context.conditions.set(*_UNSAVED, message("config-not-saved", why=reason))
            else:
                self._context.conditions.clear(*_UNSAVED, message("config-saved"))

    async def retry_after_disk_error(self) -> None:
        """Repeat a save or a reload that the disk has interrupted, and check exposed secret files again."""
        if self._context.conditions.get(*_EXPOSED):
            await self._report_exposed_secrets()
        if self._context.conditions.get(*_UNSAVED):
            await self.save_active()
        if self._needs_retry or self.key_file.needs_retry:
            await self.handle_file_change()

    async def reload(self, *, allow: Collection[str] = ()) -> Result:
        """Reload the configuration file and the key file at an operator's request.

        Return a PENDING result if the reload takes longer than `RESPONSE_TIMEOUT_S`. The reload then
        continues in the background. `allow` contains the operator's `OVERRIDES`.
        """
        task = self._latest_reload = self._create_task(self._reload_all(allow))
        await asyncio.wait({task}, timeout=RESPONSE_TIMEOUT_S)
        return _result_or_pending(task)

    @property
    def timeout_s(self) -> float:
        """Return the longest time that a reload can take."""
        return change_timeout_s(self._context.config)

    @property
    def latest_config(self) -> Config:
        """Return the configuration that awaits a rolling restart, or otherwise the active one."""
        return self.rolling_restart.pending_config or self._context.config

    def backoff_factor(self, digest: str) -> int:
        """Return the factor for the delay before a rejected configuration is retried automatically.

        The factor doubles with each attempt that stops resources and is then rolled back.
        """
        return self._backoff.get(digest, 1)

    def reload_result(self) -> Result | None:
        """Return the current result of the latest `reload`, or None if this agent has not run one."""
        return None if self._latest_reload is None else _result_or_pending(self._latest_reload)

    async def apply_and_wait(self, text: str) -> Result:
        """Write `text` to the configuration file, activate it, and wait for the result without a timeout.

        The previous file is restored if the change is rejected. The change continues if the caller is
        cancelled.
        """
        return await asyncio.shield(self._create_task(self.commit(text)))

    def _create_task(self, reloading: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        task = asyncio.create_task(reloading, name="reload")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def preview(
        self, text: str | None = None, name: str = "", *, committed: bool = False, allow: Collection[str] = ()
    ) -> Result:
        """Validate a configuration without activating it, and return its effects or its rejection.

        Without `text`, this is a dry run of `reload`. With `text`, it is a dry run of `apply`, and `name` is
        the file name for error messages. `committed` means that the cluster has already applied the text, so
        the other nodes can read it. The call can take up to `PREVIEW_TIMEOUT_S`.
        """
        try:
            async with asyncio.timeout(PREVIEW_TIMEOUT_S):
                return await self._preview(text, name, committed=committed, allow=allow)
        except TimeoutError:
            return Result.rejected(message("preview-timed-out", seconds=f"{PREVIEW_TIMEOUT_S:g}"))

    async def _preview(
        self, text: str | None, name: str, *, committed: bool, allow: Collection[str]
    ) -> Result:
        async with self._lock:
            await self._wait_until_settled(SETTLE_TIMEOUT_S)
            try:
                config = await self.validator.read(text, name)
                address_warnings: Text = ""
                if not committed:
                    address_warnings = await self.validator.check_addresses(config)
                    await self.validator.check_readable_everywhere(config)
                    check = self._check_file_keeps_data if text is None else self.validator.check_data_stays
                    await check(config, allow)
                if config.content == self._context.config.content:
                    summary = message("would-change-nothing", source=str(self._source), digest=config.digest)
                    if config.text != self._context.config.text:
                        summary = message("would-change-comments", digest=config.digest)
                    return Result.done(summary, warnings=_new_warnings(self._context.config, config))
                plan, _ = await self.validator.validate(config)
            except RestartRequiredError as error:
                if text is None:
                    return Result.rejected(error.message)
                result = await self.rolling_restart.preview(error)
                warnings = _new_warnings(self._context.config, error.config) if result.accepted else ()
                return replace(result, warnings=warnings)
            except ConfigRejectedError as error:
                return Result(Status.REJECTED, error.message, problems=error.problems)
        warnings = _new_warnings(self._context.config, config)
        if text is None:  # Otherwise, the coordinator tests the addresses.
            warnings += (await self.validator.addresses.check(config, allow)).warnings
        effects = join_lines(self.validator.describe_effects(plan, config), address_warnings)
        return Result.done(effects, warnings=warnings)

    async def _check_file_keeps_data(self, config: Config, allow: Collection[str]) -> None:
        """Reject a file that endangers a service's data or a guided operation, unless it is committed."""
        try:
            await self.validator.check_data_stays(config, allow)
            is_resumed = self.history.pending is not None and self.history.pending.version.text == config.text
            if not is_resumed and (reason := await self.check_operations(config)):
                raise ConfigRejectedError(reason)
        except ConfigRejectedError:
            await self.history.check_loaded()  # The coordinator of a starting agent is ready by then.
            if self.is_committed is None or not await self.is_committed(config):
                raise

    async def is_edited(self) -> bool:
        """Return whether the configuration file differs from the active text or cannot be read."""
        try:
            return await self._disk.run(lambda: read_text(self._source)) != self._context.config.text
        except ConfigError, OSError:
            return True

    async def handle_file_change(self, *, allow: Collection[str] = ()) -> None:
        """Reload the configuration file and the key file after one of them was written, if they have changed.

        No operator requested this reload, so a change that would stop or move a resource is rejected.
        """
        async with self._lock:
            self._needs_retry = False
            try:
                text, interrupted = await self._disk.run(self._read_file_and_pending_version)
            except ConfigError:
                text, interrupted = "", None  # The reload below reports the error.
            except OSError as error:  # A reload could mistake an interrupted commit for an edit of the file.
                self._needs_retry = True
                reason = message("about", what=str(self._source), why=str(error.strerror))
                self._report_rejection(reason, "", repeat=False)
                return
            awaiting_restart = self.rolling_restart.pending_config
            if awaiting_restart is not None and text == awaiting_restart.text:
                self._clear_rejection()
                return
            if text == self._context.config.text:
                self._clear_rejection()
                await self._settle_pending_version()
            elif interrupted is not None:
                await self._resume_commit(interrupted)
            else:
                await self._reload(explicit=False, allow=allow)
            await self.key_file.reload(explicit=False)

    async def has_interrupted_commit(self, change: str) -> bool:
        """Return whether the file may still hold the version `change`, so that a reload could activate it."""
        try:
            _, pending = await self._disk.run(self._read_file_and_pending_version)
        except ConfigError:
            return False
        except OSError:
            return True
        return pending is not None and pending.version.id == change

    def _read_file_and_pending_version(self) -> tuple[str, PendingVersion | None]:
        text = read_text(self._source)
        return text, read_pending_restart(self._context.state_dir, text)

    async def _resume_commit(self, pending: PendingVersion) -> None:
        """Complete a commit that a crash or the disk interrupted, or undo it if it would stop a resource.

        After an undo, this node catches up if another node has activated the version.
        """
        superseded, previous_text = self.history.pending, self.latest_config.text
        self.history.pending = pending
        if (await self._reload(explicit=False, may_restart=lambda _: True, allow=OVERRIDES)).accepted:
            return
        self.history.pending = superseded
        await self._undo_write(lambda: replace_config_file(self._source, previous_text, pending.version.text))

    async def _undo_write(self, restore_file: Callable[[], object]) -> None:
        """Restore the file after a failed commit. If that fails too, the commit counts as interrupted."""
        try:
            await self._disk.run(restore_file)
        except OSError:
            self._needs_retry = True
        else:
            self._clear_rejection()
            await self.history.sync()

    async def _reload_all(self, allow: Collection[str]) -> Result:
        async with self._lock:
            await self._wait_until_settled(SETTLE_TIMEOUT_S)
            result = await self._reload(explicit=True, allow=allow)
            key_result = await self.key_file.reload(explicit=True)
        if key_result is None:
            return result
        status = result.status if key_result.accepted else Status.REJECTED
        return Result(
            status, message("clauses", clauses=(result.message, key_result.message)), result.warnings
        )

    async def commit(
        self,
        text: str,
        version: PendingVersion | None = None,
        *,
        precondition: Callable[[], Text | None] = lambda: None,
        await_owners: bool = False,
    ) -> Result:
        """Write a text that the cluster has accepted to the file and activate it, or restore the file.

        The result is PENDING if the change awaits a rolling restart.

        Args:
            text: The new configuration.
            version: The cluster-wide version to record, if the change creates one.
            precondition: Returns a reason to reject the change. No other change can intervene after the call.
            await_owners: Wait for peers that are stopping resources for the same change.
        """
        async with self._lock:
            await self._wait_until_settled(SETTLE_TIMEOUT_S)
            if reason := precondition():
                return Result.rejected(reason)
            superseded, expected_text = self.history.pending, self.latest_config.text

            def write() -> tuple[Callable[[], None], Path | None]:
                if version is not None:
                    save_pending_restart(self._context.state_dir, version)
                return replace_config_file(self._source, text, expected_text)

            self.history.pending = version  # From now on, a scheduled restart waits for this commit.
            try:
                restore_file, backup = await self._disk.run(write)
            except OSError as error:
                self.history.pending = superseded
                self._needs_retry = True  # A write that has timed out may still complete.
                path = str(error.filename or self._source)
                return Result.rejected(message("config-unwritable", source=path, why=str(error.strerror)))
            # The first phase of the apply checked the other conditions for a restart. If one of them has
            # ceased to hold since, the rolling restart waits for it.
            result = await self._reload(
                explicit=True,
                committed=text,
                await_owners=await_owners,
                may_restart=lambda needs: not (needs.changed_resources or needs.disruptions),
            )
            if not result.accepted:
                self.history.pending = superseded
                await self._undo_write(restore_file)
            elif backup is not None:
                backup_note = message("config-edits-saved", source=str(self._source), copy=str(backup))
                return replace(result, message=join_lines(result.message, backup_note))
            return result

    async def _reload(
        self,
        *,
        explicit: bool,
        committed: str | None = None,
        await_owners: bool = False,
        may_restart: Callable[[RestartRequiredError], bool] = lambda _: False,
        allow: Collection[str] = (),
    ) -> Result:
        """Read the configuration file, and activate it, schedule a rolling restart for it, or reject it.

        `explicit` means that an operator requested the change. `may_restart` decides whether a change that
        requires a restart is scheduled or rejected. `committed` is the file's text if the cluster has already
        accepted it, so that the other nodes can read it. See `commit` for `await_owners`.
        """
        digest, before = "", self._context.config
        addresses = AddressVerdict()
        try:
            config = await self.validator.read(committed)
            digest = config.digest
            if committed is None:
                await self.validator.check_readable_everywhere(config)
                await self._check_file_keeps_data(config, allow)
                addresses = await self.validator.addresses.check(config, allow)
                if addresses.taken:
                    raise ConfigRejectedError(addresses.refusal)
            try:
                summary = await self._activate(config, explicit=explicit, await_owners=await_owners)
                status = Status.DONE
                await self._settle_pending_version()
            except RestartRequiredError as error:
                if not may_restart(error):
                    raise
                self.rolling_restart.schedule(config)
                status, summary = Status.PENDING, message("restart-for-config")
        except ConfigRejectedError as error:
            self._needs_retry |= error.is_transient
            reason = error.message
            if isinstance(error, ResourcesRejectedError):
                reason = attach_output(message("config-harms-resources"), str(error))
            self._report_rejection(reason, digest, repeat=explicit)
            return Result.rejected(error.message)
        self._clear_rejection()
        for loss in () if explicit else describe_lost(before, config):  # No operator reads the result.
            notice = message("about", what=str(self._source), why=loss)
            self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, notice)
        return Result(status, summary, (*_new_warnings(before, config), *addresses.warnings))

    async def _settle_pending_version(self) -> None:
        """Record the pending version if it is active. Otherwise, drop it and its restart as superseded."""
        self.rolling_restart.pending_config = None
        pending = self.history.pending
        if pending is not None and pending.version.text == self._context.config.text:
            self.history.record(self._context.config)
        else:
            self.history.pending = None
        await self.history.sync()

    def _clear_rejection(self) -> None:
        self.rejection = None
        self._context.conditions.clear(Kind.CONFIG_REFUSED, CONFIG_FILE)

    def _report_rejection(self, reason: Text, digest: str, *, repeat: bool = True) -> None:
        self.rejection = replace(
            report_rejection(self._context.conditions, CONFIG_FILE, reason, self.rejection, repeat=repeat),
            digest=digest,
        )

    async def _activate(self, config: Config, *, explicit: bool, await_owners: bool) -> Text:
        """Validate and activate `config`, and return a summary. Raise ConfigRejectedError if it is rejected.

        Unless an operator requested the change (`explicit`), it may not stop a resource or a pool instance,
        or move a hierarchy.
        """
        target, before = self._target, self._context.config
        if config.content == before.content:
            if config.text == before.text:
                return message("changed-nothing", source=str(self._source), digest=config.digest)
            await self._save(config)
            target.update_config_text(config)
            return message("changed-comments", digest=config.digest)
        plan, kits = await self.validator.validate(config)
        serving = [tag for tag in plan.retiring if _may_be_serving(target.node, tag)]
        if serving and not explicit:
            raise ConfigRejectedError(message("saving-stops-no-resource", tags=serving))
        if (stopped_pools := describe_stopped_pools(before, config)) and not explicit:
            raise ConfigRejectedError(message("saving-stops-no-pool", clauses=stopped_pools))
        moves = describe_moves(target.node, config.cluster)
        if moves and not explicit:
            raise ConfigRejectedError(message("saving-moves-nothing", clauses=moves))
        if not await_owners:
            await self.validator.wait_for_peers(config, plan.retiring)
        active = self.validator.active_resources()
        with self._abort_on_failure():
            await self._switch(config, plan, kits, await_owners=await_owners)
        self.loaded_time = time.time()
        self._context.emit(
            Kind.CONFIG_LOADED, Severity.INFO, message("config-in-force", which=self.history.record(config))
        )
        return message(
            "clauses",
            clauses=[
                message("config-activated", digest=config.digest),
                *_describe_effects(plan, active),
                *moves,
            ],
        )

    @contextmanager
    def _abort_on_failure(self) -> Iterator[None]:
        """Terminate the agent if the block is interrupted by anything other than a ConfigRejectedError.

        Resources may have been stopped by then, and either configuration may be saved. The next run of the
        agent makes the resources match the saved configuration.
        """
        try:
            yield
        except ConfigRejectedError:
            raise
        except BaseException as error:
            fatal = FatalError(f"a configuration change was interrupted: {error!r}")
            fatal.__cause__ = error
            self._target.abort(fatal)
            if isinstance(error, Exception):
                raise fatal from error
            raise

    async def _switch(
        self, config: Config, plan: Plan, kits: Mapping[Tag, Kit[Any]], *, await_owners: bool
    ) -> None:
        """Stop the resources that `config` replaces or removes, then save and activate it.

        If a step fails, roll back and raise ConfigRejectedError.
        """
        target, before = self._target, self._context.config
        if interrupts := any(map(target.node.context.resource_is_active, plan.retiring)):
            self._backoff = {config.digest: min(2 * self.backoff_factor(config.digest), MAX_BACKOFF_FACTOR)}
        await self._stop_resources(target.node, plan.retiring)
        try:
            if await_owners:  # Two owners that waited before they stop their own resources would deadlock.
                # The owner may never get this file, and the wait blocks other changes.
                timeout_s = stop_timeout_s(before.cluster, plan.retiring, prolonged=False)
                await self.validator.wait_for_peers(config, plan.retiring, timeout_s)
            await self._save(config, STOPPED_SAVE_TIMEOUT_S if interrupts else None)
        except ConfigRejectedError:
            target.feed(Retiring(boottime_ms(), ()))
            raise
        # A resource may have started while others were being stopped or the configuration was being saved.
        after = self.validator.plan(config)
        started = sorted(self.validator.active_resources().intersection(after.retiring))
        reasons: list[Text] = [*after.refusals, *(message("started-meanwhile", tag=tag) for tag in started)]
        if target.node.state.stopping:
            # A stopping agent would not check the new resources, so its next run could not know that they
            # are not running.
            reasons.append(message("reload-while-stopping"))
        if reasons:
            target.feed(Retiring(boottime_ms(), ()))
            await self._save(before)
            raise ConfigRejectedError(join_lines(*reasons))
        # A node that is new to a hierarchy has no earlier check to compare with. If the check counted as
        # altered, an instance that already runs here would be taken for a check that always passes.
        me = self._context.me
        altered = tuple(
            tag for tag in altered_resources(before, config) if me in before.resources[tag].parameters
        )
        target.activate_config(config, kits, changed=plan.replaced, grown=plan.grown, altered=altered)
        self._backoff.clear()

    async def _save(self, config: Config, timeout_s: float | None = None) -> None:
        """Save `config` for the next start. Raise ConfigRejectedError if the write fails or times out."""
        directory, before, accepted_time = self._context.state_dir, self._context.config, time.time()
        abandoned = threading.Event()

        def write() -> None:
            save_config(directory, config, accepted_time)
            if abandoned.is_set():  # The write finished after its timeout, so the change was rejected.
                save_config(directory, before, self.loaded_time)

        try:
            async with asyncio.timeout(timeout_s):
                await self._disk.run(write)
        except OSError as error:
            abandoned.set()
            why = error.strerror or "the disk did not respond in time"
            raise ConfigRejectedError(
                message("config-unsavable", directory=str(directory), why=why)
            ) from error

    async def _stop_resources(self, node: Node, tags: tuple[Tag, ...]) -> None:
        """Stop exactly the resources in `tags` on this node, and wait until they are out of service.

        If one fails to stop in time, have the core restore all of them, and raise ConfigRejectedError.
        """
        if not any(map(node.context.resource_is_active, tags)):
            return
        deadline = boottime_ms() + 1_000 * stop_timeout_s(node.state.cluster, tags)
        self._target.feed(Retiring(boottime_ms(), tags))
        while active := [tag for tag in tags if node.context.resource_is_active(tag)]:
            records = [hierarchy.resources for hierarchy in node.state.hierarchies.values()]
            stuck = [
                tag for by_tag in records for tag in active if tag in by_tag and not by_tag[tag].retiring
            ]
            if stuck or boottime_ms() > deadline:
                self._target.feed(Retiring(boottime_ms(), ()))
                raise ConfigRejectedError(message("config-cannot-stop", tags=stuck or active))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _wait_until_settled(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until the agent knows which resources run on this node and on its peers."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while asyncio.get_running_loop().time() < deadline:
            if all(
                machine.probed and machine.state.settled
                for machine in self._target.node.context.machines.values()
            ):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _save_if_changed(self, config: Config, keyring: Keyring) -> None:
        directory = self._context.state_dir
        try:
            saved = read_saved_config(directory)
        except SavedConfigDamagedError:
            saved = None
        if saved is None or saved.text != config.text or not saved.hierarchies:
            save_config(directory, config, self.loaded_time)
        try:
            keys_are_saved = keys.load(directory / SAVED_KEYS_FILE).ids == keyring.ids
        except keys.KeyFileError:
            keys_are_saved = False
        if not keys_are_saved:
            keyring.save(directory / SAVED_KEYS_FILE)


def change_timeout_s(config: Config) -> float:
    """Return the longest time that a node with `config` needs to validate a change and stop resources."""
    return SETTLE_TIMEOUT_S + PREVIEW_TIMEOUT_S + stop_timeout_s(config.cluster, config.resources)


def _result_or_pending(reload: asyncio.Task[Result]) -> Result:
    return reload.result() if reload.done() else Result(Status.PENDING, message("reload-in-progress"))


def _may_be_serving(node: Node, tag: Tag) -> bool:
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


def _new_warnings(before: Config, after: Config) -> tuple[str, ...]:
    """Return the configuration warnings that `after` has and `before` does not, and what it abandons."""
    notes = (note for note in after.notes if note not in before.notes)
    return (*notes, *describe_lost(before, after), *describe_abandoned_guards(before, after))


def _describe_effects(plan: Plan, active: Collection[Tag]) -> Iterator[Phrase]:
    """Yield messages that list the `active` resources that a configuration change restarted or deleted."""
    if restarted := [tag for tag in plan.replaced if tag in active]:
        yield message("resources-restarted", tags=restarted)
    if deleted := [tag for tag in plan.removed if tag in active]:
        yield message("resources-deleted", tags=deleted)
