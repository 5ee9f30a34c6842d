"""Tracks the operator's certificate files, and stores the last good version of each on this node.

Invariants:
- An invalid file never replaces a good one, and does not affect the other files.
- A certificate outside its validity period never replaces one that is valid.
- A deleted file is no longer served, unless no usable file remains. The last good set then stays in use.
- The stored copies survive a reboot, and only their owner can read them.
"""

import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import Finding, PoolEvent
from recovery_kits.haproxy.certificates.pem import (
    EXTRA_SUFFIXES,
    KEY_SUFFIX,
    Certificate,
    InvalidCertificateError,
    is_certificate_file,
    list_files,
    read_certificate,
)
from recovery_kits.haproxy.certificates.selection import ListEntry, select_certificates

# The warning begins this long before expiry, or in the last quarter of a shorter validity period. ACME
# clients renew when a third remains, so a working renewal causes no warning.
EXPIRY_WARNING = timedelta(days=21)
_SELECTION_INTERVAL = timedelta(minutes=1)  # Certificates become valid or expire while no file changes.
_Signatures = Mapping[Path, tuple[int, ...]]


@dataclass(frozen=True)
class CertificateSet:
    """The certificates to serve, and the problems to report."""

    entries: tuple[ListEntry, ...] = ()
    problems: tuple[tuple[PoolEvent, Finding], ...] = ()


class _Reader:
    """Reads the certificates at one path, and validates a file again only after it has changed."""

    def __init__(self, source: Path) -> None:
        self.source = source
        self._cache = dict[Path, tuple[object, Certificate | str]]()

    def scan(self) -> _Signatures:
        """Return a value for each file that changes when the file does, or {} if none can be listed."""
        try:
            return {file: _signature(file) for file in list_files(self.source)}
        except OSError:
            return {}

    def read(self, signatures: _Signatures) -> tuple[dict[str, Certificate], dict[Path, str]]:
        """Return the usable certificates by file name, and the reason for each file that is rejected."""
        previous, self._cache = self._cache, {}
        usable, rejected = dict[str, Certificate](), dict[Path, str]()
        for file in filter(is_certificate_file, signatures):
            key = [signatures.get(Path(f"{file}{suffix}")) for suffix in ("", KEY_SUFFIX, *EXTRA_SUFFIXES)]
            cached_key, result = previous.get(file, (None, ""))
            if cached_key != key or isinstance(result, str):  # A read error may be temporary.
                try:
                    result = read_certificate(file)
                except InvalidCertificateError as error:
                    result = str(error)
            self._cache[file] = key, result
            if isinstance(result, str):
                rejected[file] = result
            else:
                usable[file.name] = result
        return usable, rejected


class CertificateStore:
    """Provides the certificates of one load balancer. All methods perform blocking disk I/O."""

    def __init__(self, source: Path, directory: Path) -> None:
        self._source, self._stored = _Reader(source), _Reader(directory)
        self._lock = threading.Lock()  # The thread of a cancelled caller may still be running.
        self._last_scan: _Signatures | None = None
        self._current: tuple[datetime, _Signatures, CertificateSet] | None = None

    def refresh(self, now: datetime) -> CertificateSet:
        """Return the certificates to serve, and store them.

        A change takes effect when two consecutive calls see the same files, so that a renewal that is still
        writing them is not picked up halfway.
        """
        with self._lock:
            previous_scan, self._last_scan = self._last_scan, (scan := self._source.scan())
            if self._current is not None:
                selected_at, selected_scan, current = self._current
                is_fresh = scan == selected_scan and abs(now - selected_at) < _SELECTION_INTERVAL
                if is_fresh or scan != previous_scan:
                    return current
            current = self._evaluate(scan, now, store=True)
            self._current = now, scan, current
            return current

    def inspect(self, now: datetime) -> CertificateSet:
        """Return the certificates that would be served, without storing anything."""
        with self._lock:
            return self._evaluate(self._source.scan(), now, store=False)

    def _evaluate(self, scan: _Signatures, now: datetime, *, store: bool) -> CertificateSet:
        usable, rejected = self._source.read(scan)
        stored, _ = self._stored.read(self._stored.scan())
        paths = {file.name: file for file in scan}
        for name, certificate in list(usable.items()):
            if not certificate.is_valid_at(now) and name in stored and stored[name].is_valid_at(now):
                rejected[paths[name]] = _describe_validity(usable.pop(name), now)
        kept = {file.name: stored[file.name] for file in rejected if file.name in stored}
        good = (usable | kept) or stored
        problems = [_rejection(file, reason, is_kept=file.name in kept) for file, reason in rejected.items()]
        if not usable and not kept:
            problems.append(_nothing_usable(self._source.source, has_stored=bool(stored)))
        if store and good != stored:
            problems += self._store(good, stored)
        entries = select_certificates([good[name] for name in sorted(good)], now)
        served = {entry.certificate.file_name: entry.certificate for entry in entries}
        return CertificateSet(
            entries,
            (
                *(("certificate-rejected", problem) for problem in problems),
                *(("certificate-expiring", problem) for problem in _expiry_warnings(served, now)),
            ),
        )

    def _store(self, good: Mapping[str, Certificate], stored: Mapping[str, Certificate]) -> list[Finding]:
        """Make `good` the stored set. Return a finding on failure, which must not prevent serving it."""
        directory, files = self._stored.source, set[Path]()
        try:
            for name, certificate in good.items():
                for suffix, content in (*certificate.extras, ("", certificate.pem)):
                    files.add(file := directory / f"{name}{suffix}")
                    if stored.get(name) != certificate:
                        replace_file(file, content)
            for file in set(directory.iterdir()) - files:
                file.unlink()
        except OSError as error:
            problem = f"cannot store the last good certificates in {directory} ({error.strerror})"
            return [Finding(problem, "make the directory writable, or free space on its disk", note=True)]
        return []


def _signature(file: Path) -> tuple[int, ...]:
    with suppress(OSError):
        status = file.stat()
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return ()


def _rejection(file: Path, reason: str, *, is_kept: bool) -> Finding:
    outcome = "its last good version stays in use" if is_kept else "it is ignored"
    remedy = "replace it with a PEM file that has a valid certificate, its chain and its key, or delete it"
    return Finding(f"the certificate file {file} {reason}, so {outcome}", remedy, note=True)


def _nothing_usable(source: Path, *, has_stored: bool) -> Finding:
    outcome = "the last good certificates stay in use" if has_stored else "HAProxy cannot serve TLS"
    remedy = "put a PEM file with a certificate and its private key there, or correct `certificates`"
    return Finding(f"there is no usable certificate at {source}, so {outcome}", remedy, note=has_stored)


def _describe_validity(certificate: Certificate, now: datetime) -> str:
    if now < certificate.not_before:
        return f"is not valid before {certificate.not_before:%Y-%m-%d %H:%M} UTC"
    verb = "expired" if now > certificate.not_after else "expires"
    return f"{verb} on {certificate.not_after:%Y-%m-%d %H:%M} UTC"


def _expiry_warnings(served: Mapping[str, Certificate], now: datetime) -> Iterator[Finding]:
    for name, certificate in served.items():
        margin = min(EXPIRY_WARNING, (certificate.not_after - certificate.not_before) / 4)
        if not certificate.is_valid_at(now) or certificate.not_after - now < margin:
            subject = f" for {certificate.names[0]}" if certificate.names else ""
            problem = f"the certificate {name}{subject} {_describe_validity(certificate, now)}"
            yield Finding(problem, "install a renewed certificate on every node", note=True)
