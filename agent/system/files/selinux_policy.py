"""Queries the SELinux policy through libselinux, which every host with SELinux has. The functions block."""

import ctypes
import os
import weakref
from functools import cache
from pathlib import Path

_SELABEL_CTX_FILE = 0  # From selinux/label.h.
_SELABEL_OPT_PATH = 3
FILE_CONTEXTS: Path | None = None  # None selects the files of the host's policy, with its local rules.


class _Option(ctypes.Structure):
    _fields_ = (("type", ctypes.c_int), ("value", ctypes.c_char_p))


class FileContexts:
    """The policy's rules for the labels of files. Without the library or the rules, no lookup matches."""

    def __init__(self) -> None:
        self._handle = ctypes.c_void_p()
        if library := _load_library():
            option = _Option(_SELABEL_OPT_PATH, FILE_CONTEXTS and os.fsencode(FILE_CONTEXTS))
            self._handle.value = library.selabel_open(_SELABEL_CTX_FILE, ctypes.byref(option), 1)
            if self._handle.value:
                weakref.finalize(self, library.selabel_close, self._handle)

    def look_up(self, path: Path, kind: int) -> str | None:
        """Return the label for a path with the file type `kind`, such as `stat.S_IFDIR`, or None."""
        library = _load_library()
        if library is None or not self._handle.value:
            return None
        result = ctypes.c_char_p()
        library.selabel_lookup_raw(self._handle, ctypes.byref(result), os.fsencode(path), kind)
        label = result.value
        library.freecon(result)
        return os.fsdecode(label) if label else None


@cache
def _load_library() -> ctypes.CDLL | None:
    try:
        library = ctypes.CDLL("libselinux.so.1")
    except OSError:
        return None
    library.selabel_open.restype = ctypes.c_void_p
    return library
