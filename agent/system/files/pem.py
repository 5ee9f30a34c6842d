"""PEM files as editors on Windows save them, converted to the form that OpenSSL reads."""

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from agent.system import syscalls
from agent.system.files import user_paths
from agent.system.text import decode_text

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_MAX_CONVERTED_BYTES = 4 << 20  # The bundle of all public CAs needs about a tenth of this size in UTF-16.


def normalize_pem(content: bytes) -> bytes:
    """Return PEM data as UTF-8 with LF line endings and without byte order marks.

    A chain that was concatenated from several files can have a byte order mark before each certificate.
    """
    text = decode_text(content).replace("\N{BYTE ORDER MARK}", "")
    return text.replace("\r\n", "\n").replace("\r", "\n").encode()


def parse_certificates(content: bytes) -> list[Certificate]:
    """Return the certificates in PEM data. Raise ValueError if one is malformed, or if there is none."""
    from cryptography import x509  # noqa: PLC0415 (few clusters compare certificates)

    # Several public root certificates have the serial number 0, which the user cannot change. The filter is
    # permanent, because `catch_warnings` is not thread-safe.
    warnings.filterwarnings("ignore", "Parsed a (negative )?serial number", module=r"agent\.")
    try:
        return x509.load_pem_x509_certificates(content)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error


def converted_pem(path: Path | str) -> bytes | None:
    """Return the normalized contents of a PEM file, or None if OpenSSL should read the file itself.

    Blocks, and can raise OSError.
    """
    content = user_paths.read_bytes(path, _MAX_CONVERTED_BYTES + 1)
    if len(content) > _MAX_CONVERTED_BYTES or (pem := normalize_pem(content)) == content:
        return None
    return pem


@contextmanager
def openssl_path(path: Path | str) -> Iterator[str]:
    """Yield a path from which OpenSSL can load the PEM file `path`. Blocks, and can raise OSError.

    A file that needs conversion is copied to memory, so that no private key is written to a disk.
    """
    if (pem := converted_pem(path)) is None:
        yield str(path)
        return
    with os.fdopen(syscalls.memfd_create("pem"), "wb") as copy:
        copy.write(pem)
        copy.flush()
        yield f"/proc/self/fd/{copy.fileno()}"
