"""The .tar.gz files that `kage` makes: a few texts, which `tar` reads as well."""

from __future__ import annotations

import tarfile
import time
import zlib
from collections.abc import Collection, Mapping
from io import BytesIO
from pathlib import Path


class BadArchive(Exception):
    """The file isn't one of these; says why."""


def pack(contents: Mapping[str, bytes]) -> bytes:
    """An archive of these files, readable by their owner alone."""
    packed = BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6) as archive:
        for name, content in sorted(contents.items()):
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(content), 0o600, int(time.time())
            archive.addfile(member, BytesIO(content))
    return packed.getvalue()


def unpack(
    path: Path, names: Collection[str], most: int, *, optional: Collection[str] = ()
) -> dict[str, bytes]:
    """The files of these names, each of at most `most` bytes; raises BadArchive and OSError."""
    found, known = dict[str, bytes](), {*names, *optional}
    try:
        with tarfile.open(path, "r:gz") as archive:
            for _ in known:  # an archive of ours has no others: nothing large is read for nothing
                member = archive.next()
                if member is None or member.name not in known or not member.isreg() or member.size > most:
                    break
                content = archive.extractfile(member)
                found[member.name] = content.read() if content is not None else b""
    except (tarfile.TarError, EOFError, zlib.error) as error:
        raise BadArchive(f"{path} is not an archive, or is damaged: {error}") from error
    if missing := sorted(set(names) - found.keys()):
        raise BadArchive(f"{path} is another archive: {', '.join(missing)} isn't in it")
    return found
