"""Real processes whose names and files are difficult to parse."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# The kernel keeps 15 bytes of a name, so it cuts the first one inside a character.
NAMES = ("xデータベース".encode(), b"a) Z 1 (b", b"two\nlines", b"\xff\xfe", b"x\rUid: 4711", b"")
FILE_NAMES = (
    "my lib.so",
    "lib.so (deleted)",
    "two\nlines",
    r"octal\012",
    "a\rb\u2028c",
    os.fsdecode(b"\xff"),
)


@contextmanager
def named_process(name: bytes = b"python", code: str = "", *arguments: str | Path) -> Iterator[int]:
    """Yield the PID of a process that has run `code`, in which `os` and `sys` are imported."""
    script = (
        f"import os, sys\nos.write(os.open('/proc/self/comm', os.O_WRONLY), {name + bytes(1)!r})\n"
        f"{code}\nprint(flush=True)\nos.read(0, 1)"
    )
    argv = [sys.executable, "-ISc", script, *map(str, arguments)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline()
        yield process.pid


@contextmanager
def mapping_process(*files: Path, writable: bool = False) -> Iterator[int]:
    """Create files, and yield the PID of a process that has mapped them as code or for writing."""
    for file in files:
        file.write_bytes(b"x")
    # Unlike Python's mmap, the C library keeps no descriptor of a mapped file.
    protection, flags = (3, 1) if writable else (5, 2)
    code = f"""import ctypes
for path in sys.argv[1:]:
    file = os.open(path, os.O_RDWR)
    ctypes.CDLL(None).mmap(None, ctypes.c_size_t(1), {protection}, {flags}, file, ctypes.c_long(0))
    os.close(file)"""
    with named_process(b"python", code, *files) as pid:
        yield pid
