"""Copies the files of a mounted backup with parallel reads, and continues an interrupted copy.

EBS fetches each block of a restored volume on its first read, so one reader gets only a few MB/s. The source
is read-only, and only root can reach the target, so neither changes during the copy.

Invariants:
- A checkpoint names a position only when all content before it is durable.
- A checkpoint is inside the copy, so it cannot outlast that copy.
- A copy is continued only from the same backup, and only if it still has every file before the checkpoint.
"""

import errno
import hashlib
import os
import shutil
import stat
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.executor.starts.restore_gate import WORK_DIRECTORY
from agent.guided.hosts.tree_copy import copy_metadata
from agent.guided.hosts.tree_scan import Entry, scan
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.files import file_labels, user_paths
from agent.system.files.atomic_file import replace_file

CHECKPOINT = WORK_DIRECTORY / "copied.json"  # In the copy. No restore moves an entry with that first name.
READERS = 32
CHUNK_BYTES = 2 << 20
CHECKPOINT_INTERVAL_S = 30.0
SAMPLE_S = 5.0


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The position up to which a copy is durable."""

    source: str  # A digest of the backup's ID and of its list of files.
    file: int = 0  # The index in that list.
    offset: int = 0


class Chunk(NamedTuple):
    """A part of a file that one thread reads."""

    file: int
    name: Path
    start: int
    end: int


class Tree:
    """The entries of one filesystem in a mounted backup, without the relative paths in `skip`."""

    def __init__(self, root: Path, skip: Collection[Path]) -> None:
        self.root = root
        self.entries = dict(sorted(scan(root, skip).items()))
        self.first_names = dict[Entry, Path]()  # Hard links have equal entries.
        for name, entry in self.entries.items():
            self.first_names.setdefault(entry, name)
        self.files = [
            (name, entry.size) for entry, name in self.first_names.items() if stat.S_ISREG(entry.mode)
        ]

    def split(self, first_file: int = 0, first_offset: int = 0) -> Iterator[Chunk]:
        """Yield the content from a position on, without holes. Each file has at least one chunk."""
        for index in range(first_file, len(self.files)):
            name, size = self.files[index]
            end = 0
            for start, end in _find_extents(self.root / name, first_offset if index == first_file else 0):
                for offset in range(start, end, CHUNK_BYTES):
                    yield Chunk(index, name, offset, min(offset + CHUNK_BYTES, end))
            if end < size or not size:
                yield Chunk(index, name, size, size)

    def sample(self) -> tuple[int, float]:
        """Read for a few seconds as a copy would, and return the number of bytes and the time."""
        started_s = time.monotonic()
        chunks = takewhile(lambda _: time.monotonic() - started_s < SAMPLE_S, self.split())
        size = sum(chunk.end - chunk.start for chunk in _run(partial(_read_chunk, self.root), chunks))
        return size, time.monotonic() - started_s


class StagedCopy:
    """Makes `target` equal to a tree of the backup with the ID `backup`. The methods may raise OSError.

    `locate` returns the path at which the service will use an entry. It selects the SELinux label of an entry
    that has none in the backup.
    """

    def __init__(
        self, tree: Tree, target: Path, backup: str, locate: Callable[[Path], Path] | None = None
    ) -> None:
        self._locate = locate
        self._policy = file_labels.Policy()
        self._tree = tree
        self._target = target
        digest = hashlib.sha256(backup.encode())
        for name, entry in tree.entries.items():
            digest.update(b"\0%b\0%d %d" % (bytes(name), entry.mode, entry.size))
        self._source = digest.hexdigest()

    def find_checkpoint(self) -> Checkpoint | None:
        """Return the position from which an earlier copy can be continued, or None."""
        found = read_document(StoreKind.RESTORE_CHECKPOINT, self._target / CHECKPOINT, Checkpoint).content
        if found is None:
            return None
        try:
            copied = self._tree.files[: found.file + 1] if found.source == self._source else []
            is_intact = all((self._target / name).lstat().st_size == size for name, size in copied)
        except FileNotFoundError, NotADirectoryError:
            return None
        return found if copied and is_intact else None

    def run(self, flush: Callable[[], None], on_progress: Callable[[int, int], None]) -> None:
        """Copy the tree. `on_progress` receives the bytes that this run has copied, and those that remain."""
        tree = self._tree
        checkpoint = self.find_checkpoint()
        if checkpoint is None:
            delete_copy(self._target)
        for name, entry in tree.entries.items():
            if stat.S_ISDIR(entry.mode):
                (self._target / name).mkdir(mode=0o700, exist_ok=True)
        self._copy_content(checkpoint or Checkpoint(source=self._source), flush, on_progress)
        for name, entry in tree.entries.items():
            if not stat.S_ISDIR(entry.mode):
                self._finish_entry(name, entry)
        for name, entry in tree.entries.items():
            if stat.S_ISDIR(entry.mode):
                copy_metadata(tree.root / name, self._target / name, partial(self._find_label, name))

    def _copy_content(
        self, position: Checkpoint, flush: Callable[[], None], on_progress: Callable[[int, int], None]
    ) -> None:
        def save() -> None:
            flush()
            replace_file(self._target / CHECKPOINT, msgspec.json.encode(position))

        total = sum(size for _, size in self._tree.files[position.file :]) - position.offset
        passed = 0  # This includes the holes.
        saved_s = time.monotonic()
        try:
            with closing(_run(self._copy_chunk, self._tree.split(position.file, position.offset))) as copied:
                for chunk in copied:
                    passed += chunk.end - (position.offset if chunk.file == position.file else 0)
                    position = Checkpoint(source=self._source, file=chunk.file, offset=chunk.end)
                    on_progress(passed, total - passed)
                    if time.monotonic() - saved_s >= CHECKPOINT_INTERVAL_S:
                        save()
                        saved_s = time.monotonic()
        except KeyboardInterrupt:
            save()
            raise
        save()

    def _copy_chunk(self, chunk: Chunk) -> None:
        size = self._tree.files[chunk.file][1]
        descriptor = os.open(self._target / chunk.name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        with os.fdopen(descriptor, "wb") as writer:
            if os.fstat(descriptor).st_size != size:
                writer.truncate(size)
            writer.seek(chunk.start)
            writer.write(_read_chunk(self._tree.root, chunk))

    def _finish_entry(self, name: Path, entry: Entry) -> None:
        source = self._tree.root / name
        target = self._target / name
        if (first := self._tree.first_names[entry]) != name:
            target.unlink(missing_ok=True)
            os.link(self._target / first, target, follow_symlinks=False)
            return
        if not stat.S_ISREG(entry.mode):
            target.unlink(missing_ok=True)
            if stat.S_ISLNK(entry.mode):
                os.symlink(os.readlink(source), target)  # noqa: PTH115, PTH211 (Path would normalize the text)
            else:
                os.mknod(target, stat.S_IFMT(entry.mode) | 0o600, source.lstat().st_rdev)
        copy_metadata(source, target, partial(self._find_label, name))

    def _find_label(self, name: Path) -> str | None:
        if self._locate is None or name == Path():  # The root of the mirror keeps its present label.
            return None
        return self._policy.find_label(self._locate(name), self._tree.entries[name].mode)


@contextmanager
def pin_work_directory(root: Path) -> Iterator[Path]:
    """Yield a pinned path to a mirror's work directory. Raise OSError unless only root can enter it.

    The application's user may own the mirror's top directory, and can then replace its entries at any time.
    """
    with user_paths.pin_directory(root / WORK_DIRECTORY) as work:
        status = work.stat()
        if not user_paths.is_privileged(status.st_uid) or status.st_mode & 0o077:
            raise PermissionError(errno.EPERM, "not a private directory of root", str(root / WORK_DIRECTORY))
        yield work


def delete_copy(directory: Path) -> None:
    """Delete a directory tree if it exists, beginning with its checkpoint."""
    if directory.exists():
        (directory / CHECKPOINT).unlink(missing_ok=True)
        shutil.rmtree(directory)


def _run(work: Callable[[Chunk], object], chunks: Iterable[Chunk]) -> Generator[Chunk]:
    """Do the work for each chunk in parallel, and yield the finished chunks in their order."""

    def do(chunk: Chunk) -> Chunk:
        work(chunk)
        return chunk

    pending = deque[Future[Chunk]]()
    pool = ThreadPoolExecutor(READERS)
    try:
        for chunk in chunks:
            pending.append(pool.submit(do, chunk))
            if len(pending) > 2 * READERS:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def _read_chunk(root: Path, chunk: Chunk) -> bytes:
    with (root / chunk.name).open("rb") as reader:
        reader.seek(chunk.start)
        content = reader.read(chunk.end - chunk.start)
    if len(content) != chunk.end - chunk.start:
        raise OSError(errno.EIO, "the file is shorter than its size", str(root / chunk.name))
    return content


def _find_extents(path: Path, start: int) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each part of a file that is not a hole, from `start` on."""
    info = path.lstat()
    if info.st_blocks * 512 >= info.st_size:
        yield start, info.st_size
        return
    with path.open("rb", buffering=0) as reader:
        while start < info.st_size:
            try:
                start = reader.seek(start, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                return  # The rest is a hole.
            end = reader.seek(start, os.SEEK_HOLE)
            yield start, end
            start = end
