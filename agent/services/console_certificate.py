"""Warns before the certificate of this node's web console expires, even while that console does not run."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from agent.core.effects import Kind
from agent.core.phrases import message
from agent.runtime.context import ServiceContext
from agent.runtime.fingerprint import read_certificates
from agent.runtime.readiness import CERTIFICATE_WARNING_DAYS
from agent.system.blocking import DiskRunner

INTERVAL_S = 60.0
DISK_TIMEOUT_S = 5.0
_SUBJECT = "console"


class ConsoleCertificate:
    """Keeps a condition while the file in `console.certificate` is about to expire, or has expired."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._disk = context, DiskRunner(DISK_TIMEOUT_S)

    async def run(self) -> None:
        """Check the certificate until cancelled."""
        while True:
            await self.check()
            await asyncio.sleep(INTERVAL_S)

    async def check(self) -> None:
        """Read the certificate, and update the condition."""
        context, expiry = self._context, None
        path = context.config.console.table.certificate if context.config.console else ""
        with suppress(OSError):  # A node need not run a console, and one that does reports this itself.
            expiry = await self._disk.run(lambda: _imminent_expiry(Path(path))) if path else None
        if expiry is None:
            context.conditions.clear(Kind.CERTIFICATE_EXPIRING, _SUBJECT)
        else:
            until = f"{expiry:%Y-%m-%d %H:%M} UTC"
            text = message("console-certificate-expiring", item=str(path), node=context.me, until=until)
            context.conditions.set(Kind.CERTIFICATE_EXPIRING, _SUBJECT, text)


def _imminent_expiry(path: Path) -> datetime | None:
    """Return the expiry of the server's certificate if its renewal is overdue."""
    for leaf in read_certificates(path)[:1]:
        expiry = leaf.not_valid_after_utc
        # An ACME client renews a short-lived certificate when a third of its lifetime remains.
        margin = min(timedelta(days=CERTIFICATE_WARNING_DAYS), (expiry - leaf.not_valid_before_utc) / 4)
        if expiry - datetime.now(UTC) < margin:
            return expiry
    return None
