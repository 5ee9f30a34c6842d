"""The values by which two files count as the same. Each is a pure function of a file's `FileFacts`.

| Value                | Used for                 | A link is   | Owner, mode | Accepted lines | Certificate |
|----------------------|--------------------------|-------------|-------------|----------------|-------------|
| `named_fingerprint`  | Files listed by name     | Followed    | Ignored     | Ignored        | By expiry   |
| `tree_fingerprint`   | `DIRECTORY/**`, `uses`   | Its target  | Ignored     | Ignored        | By contents |
| `version_digest`     | The history, `follow`    | Its target  | Compared    | Ignored        | By contents |
| `code_digest`        | Unpackaged code          | Omitted     | Ignored     | Compared       | By contents |
| `disk.describe_file` | Notes, `--diff`, copies  | Its target  | Compared    | Ignored        | By contents |

The values that decide readiness ignore the owner and the mode, because `agent.readiness.essentials` tests
whether the application can use a file.

Invariants:
- Only a file that holds nothing but a server's certificate, its chain and its key is compared by expiry.
- A value that a release has stored or sent never changes. A new rule needs a new value beside it.
"""

import hashlib
import os
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from agent.readiness.comparison.file_facts import Detail, FileFacts, FileKind
from agent.readiness.comparison.server_certificates import find_server_certificate
from agent.readiness.comparison.versions import MISSING
from agent.system.files.pem import parse_certificates

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

ABSENT = "absent"
CONTENTS = "contents "  # the start of a fingerprint that is a digest
VALID_UNTIL = "valid until "  # the start of a fingerprint that is an expiry date


def named_fingerprint(facts: FileFacts) -> str:
    """Return the fingerprint of a file that is listed by name. It needs `Detail.SHARED_DIGEST`."""
    if facts.kind is not FileKind.REGULAR:
        return ABSENT
    certificates = list_certificates(facts) if facts.size == len(facts.head) else []
    if (server := find_server_certificate(facts.head, certificates)) is None:
        return tree_fingerprint(facts)
    # Each node may have its own certificate and key.
    expiry = server.certificate.not_valid_after_utc
    earliest = min(certificate.not_valid_after_utc for certificate in certificates)
    chain = f" (its chain until {earliest:%Y-%m-%d})" if earliest.date() < expiry.date() else ""
    return f"{VALID_UNTIL}{expiry:%Y-%m-%d}{chain}{' with its key' if server.has_key else ''}"


def tree_fingerprint(facts: FileFacts) -> str:
    """Return the fingerprint of an entry of a compared directory. It needs `Detail.SHARED_DIGEST`."""
    if facts.kind is not FileKind.REGULAR:
        return link_fingerprint(facts)
    return CONTENTS + facts.details[Detail.SHARED_DIGEST][:12]


def link_fingerprint(facts: FileFacts) -> str:
    """Return the fingerprint of a path that is expected to be a symbolic link."""
    if facts.kind is FileKind.LINK:
        return f"a link to {Path(facts.link)}"
    return ABSENT if facts.kind is FileKind.MISSING else "no link"


def version_digest(facts: FileFacts) -> str:
    """Return the digest that the history stores. It needs `Detail.OWNED_DIGEST`."""
    if facts.kind is FileKind.LINK:
        return hashlib.sha256(os.fsencode(Path(facts.link))).hexdigest()[:32]
    if facts.kind is not FileKind.REGULAR:
        return MISSING
    return ":".join([*sorted(facts.settings), facts.details[Detail.OWNED_DIGEST][:32]])


def code_digest(facts: FileFacts) -> str | None:
    """Return the digest of a file of code, or None for another entry. It needs `Detail.SHARED_DIGEST`."""
    if facts.kind is not FileKind.REGULAR:
        return None
    return facts.details[Detail.SHARED_DIGEST][:16]


def list_certificates(facts: FileFacts) -> list[Certificate]:
    """Return the PEM certificates at the start of a file, or none if one of them cannot be parsed."""
    if b"-----BEGIN CERTIFICATE-----" not in facts.head:
        return []
    try:
        return parse_certificates(facts.head)
    except ValueError:
        return []


def earliest_expiry(facts: FileFacts) -> datetime | None:
    """Return the earliest expiry of the certificates in a file, or None if none can be parsed."""
    return min((certificate.not_valid_after_utc for certificate in list_certificates(facts)), default=None)
