"""Lets two nodes find the parts of a long list in which they differ, without exchanging the list.

A checksum of its path assigns each entry to a bucket, and each bucket has a digest. The functions take time
in proportion to the list, so they belong in a worker thread.
"""

import hashlib
import zlib
from collections.abc import Collection, Mapping, Sequence

import msgspec

ENTRIES_PER_BUCKET = 64


def digest_buckets(entries: Mapping[str, object], count: int = 0) -> list[str]:
    """Return the digests of `count` buckets, or of as many as suit the number of entries."""
    count = count or len(entries) // ENTRIES_PER_BUCKET + 1
    hashers = [hashlib.sha256() for _ in range(count)]
    for path in sorted(entries):
        hashers[_locate(path, count)].update(msgspec.json.encode((path, entries[path])))
    return [hasher.hexdigest()[:24] for hasher in hashers]


def find_differing(entries: Mapping[str, object], theirs: Sequence[str]) -> list[int]:
    """Return the numbers of the buckets whose digests differ from those of another node."""
    ours = digest_buckets(entries, len(theirs))
    return [number for number, digest in enumerate(theirs) if ours[number] != digest]


def select_buckets[T](entries: Mapping[str, T], numbers: Collection[int], count: int) -> dict[str, T]:
    """Return the entries of some of `count` buckets."""
    wanted = set(numbers)
    return {path: value for path, value in entries.items() if _locate(path, count) in wanted}


def replace_buckets[T](
    entries: Mapping[str, T], numbers: Collection[int], count: int, *, contents: Mapping[str, T]
) -> dict[str, T]:
    """Return `entries` with other contents in some of their `count` buckets."""
    return select_buckets(entries, set(range(count)).difference(numbers), count) | dict(contents)


def _locate(path: str, count: int) -> int:
    return zlib.crc32(path.encode()) % count
