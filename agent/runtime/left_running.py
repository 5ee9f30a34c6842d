"""What was left running here and needs no grants (`departure`), noted for the agent's next life.

The file is in the runtime directory, a tmpfs: no disk is waited for, and a reboot ends what it says. Without
it the next agent needs a majority before its watchdog fires.
"""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from agent.core.messages import Register

_log = logging.getLogger(__name__)


class LeftRunning:
    """That file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._noted: tuple[Register, ...] | None = None  # by this life

    def read(self) -> tuple[Register, ...]:
        """Nothing, if it is missing or damaged."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=tuple[Register, ...])
        except (OSError, ValueError, msgspec.DecodeError):
            return ()

    def note(self, registers: tuple[Register, ...]) -> None:
        """What it said before is gone, also where there is no room for this."""
        if registers == self._noted:
            return
        self._noted = registers
        try:
            self._path.unlink(missing_ok=True)
            if registers:
                self._path.write_bytes(msgspec.json.encode(registers))
        except OSError as error:
            _log.warning("the next agent can't be told what is left running: %s", error)
