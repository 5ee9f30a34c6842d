"""Whether this node copies a mirror by TLS alone.

Keeps: once it does, it says nothing in the clear any more, whatever somebody on the way answers. A note says
so. Whoever makes a mirror leaves one, and so does the server of a blank disk when a source has spoken TLS to
it (door.py). Else the first release made the mirror: it goes on in the clear until `kage mirror encrypt`.
A configuration that has `tls` decides it instead, either way. `tls = true` leaves a note, too: the mirror
stays encrypted when that line is taken away.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from agent.system.atomic_file import replace_file
from agent.system.blocking import Blocking
from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.handshake import RelayCredentials

_LIMIT_S = 5.0  # for the disk that the note is on


class Encryption:
    """Of one mirror."""

    def __init__(self, note: Path, secrets: Callable[[], tuple[bytes, ...]], configured: bool | None) -> None:
        self.note, self.configured, self._secrets = note, configured, secrets
        self._blocking = Blocking(f"the note {note}", limit_s=_LIMIT_S)
        self._noted: bool | None = None  # None: the disk hasn't told yet

    @property
    def only(self) -> bool:
        """Whether nothing is copied without TLS."""
        return bool(self._noted) if self.configured is None else self.configured

    async def look(self) -> None:
        """See whether there is a note by now; where the disk doesn't tell, what was known holds.

        Raises OSError when nothing was: it may be there.
        """
        try:
            self._noted = await self._blocking.do(self._exists)
            if self.configured and not self._noted:
                await self.demand()
        except OSError:
            if self._noted is None and self.configured is None:
                raise

    async def demand(self) -> None:
        """From now on there is one; raises OSError."""
        await self._blocking.do(lambda: replace_file(self.note, b""))
        self._noted = True

    def _exists(self) -> bool:
        try:
            self.note.stat()
        except FileNotFoundError:
            return False
        return True

    def credentials(self) -> RelayCredentials | None:
        """Of the cluster's key as it is now, None: no TLS; raises NbdError where there is no key."""
        if self.configured is False:
            return None
        if not (secrets := self._secrets()):
            raise NbdError(self.note.stem, "there is no cluster key here, and so no TLS")
        return credentials(secrets)
