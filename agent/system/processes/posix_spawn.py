"""A binding of posix_spawn(3) that releases the GIL until the program has been executed.

`os.posix_spawn` holds the GIL while the child waits for the disk or for a processor, which would stop the
event loop even from another thread.
"""

import ctypes
import errno
import os
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence

from agent.system.processes.active_spawns import track_spawn

_SETSIGDEF = 0x04  # The flags are from spawn.h.
_SETSID = 0x80
# Python ignores the first two signals, and glibc would make the child ignore its two internal ones.
_DEFAULT_SIGNALS = sum(1 << (number - 1) for number in (signal.SIGPIPE, signal.SIGXFSZ, 32, 33))
_Opaque = ctypes.c_uint64 * 64  # This is large enough for each of the C library's structures.

_libc = ctypes.PyDLL(None)  # These calls never block, so they keep the GIL.
_posix_spawn = ctypes.CDLL(None).posix_spawn
# Before glibc 2.34, the child relies on O_CLOEXEC, which Python sets on every descriptor.
_add_close_from = getattr(_libc, "posix_spawn_file_actions_addclosefrom_np", lambda *_: 0)


def resolve_program(name: str, env: Mapping[str, str]) -> str:
    """Return the path of a program on the PATH of `env`, or raise FileNotFoundError. This blocks."""
    path = name if "/" in name else shutil.which(name, path=env.get("PATH", os.defpath))
    if path is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
    return path


def posix_spawn(path: str, argv: Sequence[str], env: Mapping[str, str], files: Sequence[int]) -> int:
    """Execute `path` in a new session and in the root directory, and return the PID. This blocks.

    `files` become the child's descriptors 0, 1, 2 and so on, and may include `subprocess.DEVNULL`. Raise
    OSError if the program cannot be executed, and ValueError for an invalid argument or variable.
    """
    if any("=" in name for name in env):
        raise ValueError("illegal environment variable name")
    arguments = _encode(argv)
    variables = _encode([f"{name}={value}" for name, value in env.items()])
    pid = ctypes.c_int()
    attributes = _Opaque()
    actions = _Opaque()
    _check(_libc.posix_spawnattr_init(attributes))
    _check(_libc.posix_spawn_file_actions_init(actions))
    try:
        _check(_libc.posix_spawnattr_setflags(attributes, _SETSID | _SETSIGDEF))
        _check(_libc.posix_spawnattr_setsigdefault(attributes, _Opaque(_DEFAULT_SIGNALS)))
        _add_files(actions, files)
        _check(_libc.posix_spawn_file_actions_addchdir_np(actions, b"/"))
        with track_spawn():
            code = _posix_spawn(
                ctypes.byref(pid), os.fsencode(path), actions, attributes, arguments, variables
            )
        if code:
            raise OSError(code, os.strerror(code), argv[0])
    finally:
        _libc.posix_spawn_file_actions_destroy(actions)
        _libc.posix_spawnattr_destroy(attributes)
    return pid.value


def _add_files(actions: ctypes.Array[ctypes.c_uint64], files: Sequence[int]) -> None:
    """Add the actions that leave the child with exactly the descriptors `files`, numbered from 0."""
    sources = list(files)
    for target, source in enumerate(files):
        if 0 <= source < target:  # An earlier target would overwrite this descriptor.
            sources[target] = max(len(files), *sources) + 1
            _check(_libc.posix_spawn_file_actions_adddup2(actions, source, sources[target]))
    for target, source in enumerate(sources):
        if source == subprocess.DEVNULL:
            _check(_libc.posix_spawn_file_actions_addopen(actions, target, b"/dev/null", os.O_RDWR, 0))
        else:
            _check(_libc.posix_spawn_file_actions_adddup2(actions, source, target))
    _check(_add_close_from(actions, len(files)))


def _encode(words: Sequence[str]) -> ctypes.Array[ctypes.c_char_p]:
    encoded = [os.fsencode(word) for word in words]
    if any(b"\0" in word for word in encoded):
        raise ValueError("embedded null byte")
    return (ctypes.c_char_p * (len(encoded) + 1))(*encoded)


def _check(code: int) -> None:
    if code:
        raise OSError(code, os.strerror(code))
