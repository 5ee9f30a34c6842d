"""Decide whether this node requires TLS for a mirror's replication traffic.

If the configuration sets `tls`, that value decides. Otherwise TLS is required if a marker file exists in the
state directory. The marker is written when a mirror is created or converted, and by the disk server of a
blank disk when a source first connects with TLS (see server/connection.py). A mirror without a marker was
created by the first release, and stays unencrypted until `kage mirror encrypt`.

Invariants:
- Once TLS is required, this node never falls back to cleartext, regardless of the responses of a peer or a
  man in the middle.
- `tls = true` also writes the marker, so the mirror stays encrypted if that line is later removed.
"""

from collections.abc import Callable
from pathlib import Path

from agent.system.blocking import BlockingRunner
from agent.system.files.atomic_file import replace_file
from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.handshake import RelayCredentials

_TIMEOUT_S = 5.0  # for I/O on the marker file


class Encryption:
    """The TLS policy and credentials of one mirror on this node."""

    def __init__(
        self, marker: Path, secrets: Callable[[], tuple[bytes, ...]], configured: bool | None
    ) -> None:
        self.marker, self.configured, self._secrets = marker, configured, secrets
        self._blocking = BlockingRunner(f"the TLS marker file {marker}", timeout_s=_TIMEOUT_S)
        self._has_marker: bool | None = None  # None until the first successful check

    @property
    def required(self) -> bool:
        """Return whether replication requires TLS, according to the configuration or else the marker file."""
        return bool(self._has_marker) if self.configured is None else self.configured

    async def refresh(self) -> None:
        """Check whether the TLS marker file exists, and create it if the configuration has `tls = true`.

        After an I/O error, the previous result stays valid. Raise OSError only if there is no previous result
        and `tls` is not configured, because it is then unknown whether TLS is required.
        """
        try:
            self._has_marker = await self._blocking.run(self._exists)
            if self.configured and not self._has_marker:
                await self.require_tls()
        except OSError:
            if self._has_marker is None and self.configured is None:
                raise

    async def require_tls(self) -> None:
        """Create the marker file, which makes TLS mandatory for this mirror from now on. Raises OSError."""
        await self._blocking.run(lambda: replace_file(self.marker, b""))
        self._has_marker = True

    def _exists(self) -> bool:
        try:
            self.marker.stat()
        except FileNotFoundError:
            return False
        return True

    def credentials(self) -> RelayCredentials | None:
        """Return the TLS credentials for the current cluster key, or None with `tls = false`.

        Raise NbdError if this node has no cluster key.
        """
        if self.configured is False:
            return None
        if not (secrets := self._secrets()):
            raise NbdError(self.marker.stem, "cannot use TLS because this node has no cluster key")
        return credentials(secrets)
