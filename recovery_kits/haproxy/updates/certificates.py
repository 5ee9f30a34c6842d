"""Replaces the certificates of a running HAProxy through its Runtime API.

Invariants:
- New certificates are added before old ones are deleted, so every handshake finds one.
- The commands are derived from what HAProxy reports, so an interrupted update can be repeated.

Source: HAProxy 2.6, management guide, section 9.3.
"""

from collections.abc import Sequence
from pathlib import Path

from recovery_kits.haproxy.certificates.selection import ListEntry
from recovery_kits.haproxy.configuration import ProxyInstance
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.updates import ReloadRequiredError


async def update_certificates(proxy: Proxy, instance: ProxyInstance, entries: Sequence[ListEntry]) -> None:
    """Make HAProxy serve exactly `entries`. Raise ReloadRequiredError or OSError on failure."""
    directory, crt_list = instance.certificates, instance.certificate_list
    listing = await proxy.execute(f"show ssl crt-list {crt_list}")
    loaded = {Path(line.split()[0]) for line in listing.splitlines() if line.startswith("/")}
    if not loaded:
        return  # No port uses TLS.
    # HAProxy allows one transaction at a time, and an interrupted update may have left one open.
    for line in (await proxy.execute("show ssl cert")).splitlines():
        if line.startswith("*"):
            await proxy.execute(f"abort ssl cert {line[1:]}")
    for entry in entries:
        path = entry.path(directory)
        if path not in loaded:
            await proxy.execute(f"new ssl cert {path}")
            await _commit(proxy, path, entry)
            await _expect(proxy, f"add ssl crt-list {crt_list} <<\n{entry.line(directory)}\n", "Success!")
        elif entry.is_default and entry.is_replaceable:
            await _commit(proxy, path, entry)
    for path in loaded - {entry.path(directory) for entry in entries}:
        await _expect(proxy, f"del ssl crt-list {crt_list} {path}", "deleted")
        await proxy.execute(f"del ssl cert {path}")


async def _commit(proxy: Proxy, path: Path, entry: ListEntry) -> None:
    await _expect(proxy, f"set ssl cert {path} <<\n{entry.certificate.pem.decode()}", "Transaction ")
    await _expect(proxy, f"commit ssl cert {path}", "Success!")


async def _expect(proxy: Proxy, command: str, confirmation: str) -> None:
    name = " ".join(command.split()[:3])  # The rest may contain a private key.
    if confirmation not in (response := await proxy.execute(command)):
        raise ReloadRequiredError(f"HAProxy refused `{name}`: {' '.join(response.split())[:200]}")
