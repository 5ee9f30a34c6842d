"""Reloading of the cluster's key file. If the new keys are rejected, the previous keys stay active.

Invariants:
- New keys are saved in the state directory, for the next start, before they are activated.
"""

from agent.api.reports.condition_view import KEY_FILE
from agent.comm import keys
from agent.comm.comm import Comm
from agent.comm.keys import Keyring
from agent.core.effects import Kind, Severity
from agent.core.text.phrases import message
from agent.reconfig.active import SAVED_KEYS_FILE
from agent.reconfig.rejected_file import FileRejection, report_rejection
from agent.reconfig.validation import ConfigRejectedError
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.system.blocking import DiskRunner


class KeyFile:
    """Reloads this node's key file and activates its keys for communication with peers."""

    def __init__(self, context: ServiceContext, comm: Comm, disk: DiskRunner) -> None:
        self._context, self._comm, self._disk = context, comm, disk
        self.rejection: FileRejection | None = None  # set while the current key file is rejected
        self.needs_retry = False  # whether the latest reload failed because of the disk

    @property
    def active(self) -> Keyring:
        """Return the keys that currently protect communication with peers."""
        return self._comm.keyring

    async def reload(self, *, explicit: bool) -> Result | None:
        """Reload the key file, emit a notice about the outcome, and return the result.

        Return None if the file contains the keys that are already active. `explicit` means that an operator
        requested the reload, in which case a rejection is reported even if it was reported before.
        """
        try:
            keyring = await self._activate()
        except ConfigRejectedError as error:
            self.needs_retry = error.is_transient
            self.rejection = report_rejection(
                self._context.conditions, KEY_FILE, error.message, self.rejection, repeat=explicit
            )
            return Result.rejected(error.message)
        self.rejection, self.needs_retry = None, False
        self._context.conditions.clear(Kind.CONFIG_REFUSED, KEY_FILE)
        if keyring is None:
            return None
        self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, message("keys-in-force", keys=str(keyring)))
        return Result.done(message("keys-activated", keys=str(keyring)))

    async def _activate(self) -> Keyring | None:
        """Load, validate, save and activate the keys in the key file, and return them.

        Return None if they are already active. Raise ConfigRejectedError if they cannot be used.
        """
        comm, path, saved_path = (
            self._comm,
            self._context.config.key_file,
            self._context.state_dir / SAVED_KEYS_FILE,
        )
        try:
            keyring = await self._disk.run(lambda: keys.load(path))
            if keyring.ids == comm.key_ids:
                return None
            if reasons := comm.key_change_blockers(keyring):
                raise ConfigRejectedError(message("keys-unsafe", path=str(path), clauses=reasons))
            await self._disk.run(lambda: keyring.save(saved_path))
        except keys.KeyFileError as error:
            # Peers still use the missing key, so the message must not suggest generating a new one.
            if isinstance(error.__cause__, FileNotFoundError):
                raise ConfigRejectedError(
                    message("keys-missing", path=str(path), copy=str(saved_path))
                ) from error
            raise ConfigRejectedError(str(error)) from error
        except OSError as error:
            raise ConfigRejectedError(message("about", what=str(path), why=str(error.strerror))) from error
        comm.use_keys(keyring)
        return keyring
