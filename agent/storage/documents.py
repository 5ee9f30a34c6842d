"""The one reader of stored JSON documents. Its functions block; `document_file` has the asynchronous form.

Invariants:
- The reader never deletes or replaces a file, including one that it has set aside earlier.
- An error that says nothing about the file, such as a lack of descriptors, never makes it count as empty.
- Valid JSON of another shape is not damaged, because a later release may have written it. It stays in place.
"""

import errno
import logging
import os
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import lru_cache
from pathlib import Path

import msgspec

from agent.decoding import decode_json
from agent.storage.stores import Rule, StoreKind

READ_ATTEMPTS = 3
MAX_SET_ASIDE = 10  # The number of copies of one file that may be set aside.
_HOST_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN})

_log = logging.getLogger(__name__)


class DocumentState(Enum):
    """The result of an attempt to read a document."""

    VALID = auto()
    MISSING = auto()
    DAMAGED = auto()
    UNKNOWN_FORMAT = auto()
    UNREADABLE = auto()  # The read has failed, so the content may be intact.


class DamagedDocumentError(msgspec.DecodeError):
    """A document that must not count as empty cannot be decoded. The message names the file."""


@dataclass(frozen=True)
class Document[T]:
    """The result of reading a stored file. It has a content only if the file is valid."""

    path: Path
    state: DocumentState
    content: T | None = None
    error: OSError | ValueError | msgspec.DecodeError | None = None
    set_aside_as: Path | None = None

    @property
    def cause(self) -> str:
        """Return the reason why the file cannot be used, or ""."""
        if isinstance(self.error, OSError) and self.error.strerror:
            return self.error.strerror
        return str(self.error or "")

    @property
    def is_replaceable(self) -> bool:
        """Return whether a write to the path would destroy nothing that is unread."""
        return self.state is not DocumentState.UNREADABLE or self.set_aside_as is not None

    def require_replaceable(self) -> None:
        """Raise the OSError of the read if the unread file is still in place."""
        if self.error is not None and not self.is_replaceable:
            raise self.error


def inspect_document[T](path: Path, schema: type[T], *, max_bytes: int | None = None) -> Document[T]:
    """Read a document on behalf of a program that does not own it. Nothing is raised, logged or renamed."""
    try:
        data = _read_with_retries(path, max_bytes)
    except FileNotFoundError:
        return Document(path, DocumentState.MISSING)
    except OSError as error:
        return Document(path, DocumentState.UNREADABLE, error=error)
    try:
        text = data.decode()  # msgspec does not validate the parts that it skips.
        try:
            return Document(path, DocumentState.VALID, decode_json(text, type=schema))
        except msgspec.ValidationError as error:
            decode_json(text, type=msgspec.Raw)  # A syntax error may follow the unexpected value.
            return Document(path, DocumentState.UNKNOWN_FORMAT, error=error)
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        return Document(path, DocumentState.DAMAGED, error=error)


def read_document[T](
    store: StoreKind, path: Path, schema: type[T], *, max_bytes: int | None = None
) -> Document[T]:
    """Read a document, and apply the rule of its store if it cannot be used. Log such a file by name.

    Raises:
        OSError: The file has not been read, and must not count as empty.
        DamagedDocumentError: The file cannot be decoded, and the rule is `REFUSE`.
    """
    document = inspect_document(path, schema, max_bytes=max_bytes)
    error = document.error
    if error is None:
        return document
    if isinstance(error, OSError):
        if error.errno in _HOST_ERRNOS or store.rule in {Rule.REFUSE, Rule.SET_ASIDE_IF_DAMAGED}:
            raise error
    elif store.rule is Rule.REFUSE:
        raise DamagedDocumentError(f"cannot read {path}: {error}") from error
    if store.rule is Rule.IGNORE or document.state is DocumentState.UNKNOWN_FORMAT:
        _warn_once(f"Cannot read {path}, so it counts as empty: {document.cause}")
        return document
    return set_aside(document)


def set_aside[T](document: Document[T]) -> Document[T]:
    """Rename an unusable file to NAME.damaged if possible, log the result, and return it."""
    path = document.path
    suffixes = ["damaged", *(f"damaged-{number}" for number in range(2, MAX_SET_ASIDE + 1))]
    candidates = (path.with_name(f"{path.name}.{suffix}") for suffix in suffixes)
    target = next((candidate for candidate in candidates if not os.path.lexists(candidate)), None)
    obstacle = f"{MAX_SET_ASIDE} earlier copies exist"
    if target is not None:
        try:
            path.rename(target)
        except OSError as error:
            obstacle = str(error.strerror)
        else:
            _log.warning(
                "Cannot read %s, so it counts as empty, and was renamed to %s: %s",
                path,
                target.name,
                document.cause,
            )
            return replace(document, set_aside_as=target)
    _warn_once(f"Cannot read {path}, so it counts as empty: {document.cause} (cannot rename it: {obstacle})")
    return document


def _read_with_retries(path: Path, max_bytes: int | None) -> bytes:
    for _ in range(READ_ATTEMPTS - 1):
        try:
            return _read(path, max_bytes)
        except OSError as error:
            if isinstance(error, FileNotFoundError):
                raise
    return _read(path, max_bytes)


def _read(path: Path, max_bytes: int | None) -> bytes:
    if max_bytes is None:
        return path.read_bytes()
    with path.open("rb") as file:
        return file.read(max_bytes)


@lru_cache(maxsize=256)
def _warn_once(text: str) -> None:
    """Log a warning about a file that stays in place, and that its reader may therefore find again."""
    _log.warning("%s", text)
