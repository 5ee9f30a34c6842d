"""Selects the certificate that is served for each host name, without any I/O.

HAProxy prefers an exact name to a wildcard and then the first file, even if that certificate has expired.

Invariants:
- A certificate outside its validity period is served for a name only if no valid certificate covers the name.
- Among valid certificates with the same name and key type, the one that expires last is served.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path

from recovery_kits.haproxy.certificates.pem import Certificate

DEFAULT_FILE = "default.pem"  # HAProxy cannot delete its default certificate, so that one has a fixed name.
# When HAProxy 2.6 replaces a certificate that has no name, it omits the settings of `bind`, such as ALPN.
_DEFAULT_FILTER = "default.invalid"
_MAX_PAYLOAD_BYTES = 15_000  # A command and its payload must fit into one of HAProxy's 16 KiB buffers.


@dataclass(frozen=True)
class ListEntry:
    """One line of HAProxy's `crt-list`: a certificate and the SNI filters for which it is served."""

    certificate: Certificate
    filters: tuple[str, ...]
    is_default: bool = False  # The default is served if a client sends no name, or an unknown one.

    @cached_property
    def digest(self) -> str:
        """Return a hash of the entry's contents."""
        contents = (self.certificate.pem, self.certificate.extras, self.filters)
        return hashlib.sha256(repr(contents).encode()).hexdigest()[:32]

    @property
    def is_replaceable(self) -> bool:
        """Return whether the Runtime API can load the entry. Otherwise, changing it requires a reload."""
        size = max(len(self.certificate.pem), sum(len(name) + 1 for name in self.filters))
        return not self.certificate.extras and size <= _MAX_PAYLOAD_BYTES

    def path(self, directory: Path) -> Path:
        """Return the entry's file, whose name identifies the contents unless it is the default."""
        return directory / (DEFAULT_FILE if self.is_default else f"{self.digest}.pem")

    def line(self, directory: Path) -> str:
        """Return the entry in the syntax of a `crt-list`."""
        return " ".join((str(self.path(directory)), *self.filters))


def select_certificates(certificates: Sequence[Certificate], now: datetime) -> tuple[ListEntry, ...]:
    """Return the entries of the `crt-list` for `certificates`, which are in the order of their file names.

    The first entry is the default. It is the first valid certificate, or the one that supersedes it.
    """
    if not certificates:
        return ()
    valid = [certificate for certificate in certificates if certificate.is_valid_at(now)]
    covered = {name for certificate in valid for name in certificate.names}
    best = dict[tuple[str, str], Certificate]()
    for certificate in sorted(certificates, key=lambda certificate: certificate.not_after, reverse=True):
        for name in certificate.names:
            if certificate.is_valid_at(now) or covered.isdisjoint((name, f"*.{name.partition('.')[2]}")):
                best.setdefault((name, certificate.key_type), certificate)
    first = (valid or certificates)[0]
    successors = _served_names(first, best) or first.names
    default = best[successors[0], first.key_type] if successors else first
    entries = (ListEntry(certificate, _served_names(certificate, best)) for certificate in certificates)
    return (
        ListEntry(default, (_DEFAULT_FILTER,), is_default=True),
        *(entry for entry in entries if entry.filters),
    )


def _served_names(certificate: Certificate, best: Mapping[tuple[str, str], Certificate]) -> tuple[str, ...]:
    return tuple(name for name in certificate.names if best.get((name, certificate.key_type)) is certificate)


def entry_files(entries: Sequence[ListEntry], directory: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield the path and contents of each file that HAProxy reads for `entries`."""
    for entry in entries:
        yield entry.path(directory), entry.certificate.pem
        for suffix, content in entry.certificate.extras:
            yield Path(f"{entry.path(directory)}{suffix}"), content
