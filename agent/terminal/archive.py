"""Reads and writes the .tar.gz archives of `kage`, such as configuration backups and support bundles."""

import tarfile
import time
import zlib
from collections.abc import Collection, Mapping
from io import BytesIO
from pathlib import Path


class BadArchiveError(Exception):
    """The file is damaged or is not the expected kind of archive. The message gives the reason."""


def pack(contents: Mapping[str, bytes]) -> bytes:
    """Return a .tar.gz archive of `contents` (data by file name), with mode 0600 on every file."""
    packed = BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6) as archive:
        for name, content in sorted(contents.items()):
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(content), 0o600, int(time.time())
            archive.addfile(member, BytesIO(content))
    return packed.getvalue()


def unpack(
    path: Path, names: Collection[str], max_bytes: int, *, optional: Collection[str] = ()
) -> dict[str, bytes]:
    """Read the required files `names` and any `optional` files from a .tar.gz archive.

    Reading stops at the first member that is unexpected, is not a regular file or exceeds `max_bytes`. Raises
    `BadArchiveError` if the archive is damaged or a required file was not read, and OSError on I/O errors.
    """
    contents, expected = dict[str, bytes](), {*names, *optional}
    try:
        with tarfile.open(path, "r:gz") as archive:
            # A valid archive has no other members, so a large unrelated archive is never read in full.
            for _ in expected:
                member = archive.next()
                if (
                    member is None
                    or member.name not in expected
                    or not member.isreg()
                    or member.size > max_bytes
                ):
                    break
                content = archive.extractfile(member)
                contents[member.name] = content.read() if content is not None else b""
    except (tarfile.TarError, EOFError, zlib.error) as error:
        raise BadArchiveError(f"{path} is not an archive, or is damaged: {error}") from error
    if missing := sorted(set(names) - contents.keys()):
        raise BadArchiveError(f"{path} is not the expected archive: it does not contain {', '.join(missing)}")
    return contents
