"""Reads and validates certificate files, following HAProxy's conventions for their names.

Source: HAProxy 2.6, configuration manual, `crt` and `ssl-load-extra-files`.
"""

import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from agent.system import syscalls
from agent.system.files import user_paths
from agent.system.files.pem import normalize_pem, parse_certificates

EXTRA_SUFFIXES = (".issuer", ".ocsp", ".sctl")  # Files that HAProxy loads together with a certificate.
KEY_SUFFIX = ".key"
_BUNDLE_SUFFIXES = (".dsa", ".ecdsa", ".rsa")
_MAX_FILE_BYTES = 1 << 20
_BEGIN = b"-----BEGIN "
_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----([A-Za-z0-9+/=\s]+)-----END \1-----")
_HOST_NAME = re.compile(r"(\*\.)?[a-z0-9_][a-z0-9_.-]*")


class InvalidCertificateError(Exception):
    """Raised for a file that HAProxy cannot serve. The message completes the sentence "The file ..."."""


@dataclass(frozen=True)
class Certificate:
    """A validated certificate with its chain and private key."""

    file_name: str
    names: tuple[str, ...]  # The host names and wildcards that it covers, in lower case.
    key_type: str
    not_before: datetime
    not_after: datetime
    pem: bytes = field(repr=False)  # Has no empty line, which would end a payload of the Runtime API.
    extras: tuple[tuple[str, bytes], ...] = field(default=(), repr=False)  # Contents by `EXTRA_SUFFIXES`.

    def is_valid_at(self, now: datetime) -> bool:
        """Return whether `now` is within the certificate's validity period."""
        return self.not_before <= now <= self.not_after


def list_files(source: Path) -> list[Path]:
    """Return the existing certificate, key and extra files for `source`, in alphabetical order.

    `source` is a directory, a file, or the base name of a bundle. Raise OSError if it cannot be listed.
    """
    if source.is_dir():
        candidates = [file for file in source.iterdir() if not file.name.startswith(".")]
    else:
        bundle = ("",) if source.exists() else _BUNDLE_SUFFIXES
        suffixes = ("", KEY_SUFFIX, *EXTRA_SUFFIXES)
        candidates = [Path(f"{source}{kind}{suffix}") for kind in bundle for suffix in suffixes]
    # A dangling link is listed, so that it counts as a broken certificate instead of a deleted one.
    return sorted(file for file in candidates if file.is_file() or (file.is_symlink() and not file.exists()))


def is_certificate_file(file: Path) -> bool:
    """Return whether a file from `list_files` should contain a certificate, according to its name."""
    return file.suffix not in (KEY_SUFFIX, *EXTRA_SUFFIXES)


def read_certificate(file: Path) -> Certificate:
    """Read and validate a certificate with its key and extra files. Raise InvalidCertificateError."""
    try:
        content = normalize_pem(_read(file))
        if b"PRIVATE KEY-----" not in content and (key := Path(f"{file}{KEY_SUFFIX}")).exists():
            content += b"\n" + normalize_pem(_read(key))
        paths = {suffix: Path(f"{file}{suffix}") for suffix in EXTRA_SUFFIXES}
        extras = {suffix: _read(path) for suffix, path in paths.items() if path.is_file()}
        if ".issuer" in extras:  # The other extra files are binary.
            extras[".issuer"] = normalize_pem(extras[".issuer"])
        return parse_certificate(file.name, content, tuple(extras.items()))
    except OSError as error:
        raise InvalidCertificateError(f"cannot be read ({error.strerror})") from error


def parse_certificate(
    file_name: str, content: bytes, extras: tuple[tuple[str, bytes], ...] = ()
) -> Certificate:
    """Validate the contents of a PEM file. Raise InvalidCertificateError if HAProxy cannot serve it."""
    if b"BEGIN ENCRYPTED" in content or b"Proc-Type: 4,ENCRYPTED" in content:
        raise InvalidCertificateError("has a private key that is protected by a passphrase")
    blocks = _BLOCK.findall(content)
    if len(blocks) != content.count(_BEGIN):
        raise InvalidCertificateError("is truncated or damaged")
    if not any(label == b"CERTIFICATE" for label, _ in blocks):
        raise InvalidCertificateError("contains no certificate" if content else "is empty")
    if not any(label.endswith(b"PRIVATE KEY") for label, _ in blocks):
        raise InvalidCertificateError("contains no private key")
    pem = b"".join(
        b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (label, b"\n".join(body.split()), label)
        for label, body in blocks
    )
    _check_with_openssl(pem)
    try:
        leaf, *chain = parse_certificates(pem)
        _check_extras(dict(extras), has_issuer=any(other.subject == leaf.issuer for other in chain))
        key_type = leaf.public_key_algorithm_oid.dotted_string
        not_before, not_after = leaf.not_valid_before_utc, leaf.not_valid_after_utc
        return Certificate(file_name, _host_names(leaf), key_type, not_before, not_after, pem, extras)
    except (
        ValueError,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as error:
        raise InvalidCertificateError(f"contains a malformed certificate ({error})") from error


def _read(file: Path) -> bytes:
    content = user_paths.read_bytes(file, _MAX_FILE_BYTES + 1)
    if len(content) > _MAX_FILE_BYTES:
        raise InvalidCertificateError("is larger than 1 MiB")
    return content


def _check_with_openssl(pem: bytes) -> None:
    """Load the chain and key as a TLS server does, which also rejects weak keys and signatures."""
    try:
        with os.fdopen(
            syscalls.memfd_create("certificate"), "wb", buffering=0
        ) as file:  # OpenSSL needs a path.
            file.write(pem)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=b"")
    except ssl.SSLError as error:
        if error.reason in {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
            raise InvalidCertificateError(
                "has a private key that does not match its first certificate"
            ) from error
        raise InvalidCertificateError(
            f"is rejected by OpenSSL ({error.reason or 'invalid PEM data'})"
        ) from error


def _check_extras(extras: Mapping[str, bytes], *, has_issuer: bool) -> None:
    """Reject the extra files with which HAProxy would not start. It ignores a bad OCSP response itself."""
    if ".ocsp" in extras and not has_issuer:
        try:
            x509.load_pem_x509_certificate(extras.get(".issuer", b""))
        except ValueError as error:
            reason = "has an .ocsp file, but its issuer is neither in its chain nor in an .issuer file"
            raise InvalidCertificateError(reason) from error
    # A list of signed certificate timestamps starts with its length (RFC 6962, section 3.3).
    if (timestamps := extras.get(".sctl")) is not None and int.from_bytes(timestamps[:2]) + 2 != len(
        timestamps
    ):
        raise InvalidCertificateError("has an .sctl file that is truncated or damaged")


def _host_names(leaf: x509.Certificate) -> tuple[str, ...]:
    names = [
        name
        for extension in leaf.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value.get_values_for_type(x509.DNSName)
    ]
    names += [str(name.value) for name in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    return tuple(dict.fromkeys(name.lower() for name in names if _HOST_NAME.fullmatch(name.lower())))
