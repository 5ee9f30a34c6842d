"""The expiry date of the certificate that a server presents to a health check which does not verify it."""

import asyncio
import ssl
from datetime import datetime

from agent.system.files.pem import parse_certificates


class ServedCertificate:
    """The certificate of the latest TLS handshake. Each certificate is parsed only once."""

    def __init__(self) -> None:
        self.encoded: bytes | None = None  # In DER.
        self._parsed: bytes | None = None
        self._expiry: datetime | None = None

    async def find_expiry(self) -> datetime | None:
        """Return the end of the validity period, or None if no readable certificate has been presented."""
        if (encoded := self.encoded) != self._parsed:
            self._expiry = await asyncio.to_thread(_parse_expiry, encoded) if encoded else None
            self._parsed = encoded
        return self._expiry


def _parse_expiry(encoded: bytes) -> datetime | None:
    try:
        return parse_certificates(ssl.DER_cert_to_PEM_cert(encoded).encode())[0].not_valid_after_utc
    except ValueError:  # OpenSSL tolerates some encodings that the stricter parser rejects.
        return None
