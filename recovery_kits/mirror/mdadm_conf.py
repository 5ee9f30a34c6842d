"""Reads mdadm.conf by the rules of mdadm.conf(5). The functions block.

A line that starts with a space or a tab continues the previous entry. A keyword can have any case, and can be
abbreviated to three letters. A carriage return is an ordinary character, and so spoils the word before it.
"""

import re
from dataclasses import dataclass
from pathlib import Path

_COMMENT = re.compile(r"(?m)(?:^|(?<=[ \t]))#.*")
_ENTRY = re.compile(r"(?m)^\S.*(?:\n+[ \t].*)*")
_WORD = re.compile(r"[^ \t\n]+")
_MIRROR_METADATA = re.compile(r"[+-](all|1|1\..*)")


@dataclass(frozen=True)
class Entry:
    """A line of a file together with its continuation lines, and without comments."""

    path: Path
    text: str

    @property
    def words(self) -> list[str]:
        """Return the keyword and the other words, in lower case and without quotes."""
        return _WORD.findall(re.sub("[\"']", "", self.text.lower()))


def read_entries(path: Path, keyword: str) -> list[Entry]:
    """Return the entries with a lower-case keyword, from `path` and then from the directory `path`.d."""
    files = filter(Path.is_file, [path, *sorted(Path(f"{path}.d").glob("[!.]*.conf"))])
    entries = (
        Entry(file, text)
        for file in files
        for text in _ENTRY.findall(_COMMENT.sub("", file.read_bytes().decode(errors="replace")))
    )
    spellings = {keyword[:length] for length in range(3, len(keyword) + 1)}
    return [entry for entry in entries if spellings.intersection(entry.words[:1])]


def read_auto_line(path: Path) -> list[str]:
    """Return the words of the first AUTO line in `path` itself, because an initramfs has no `path`.d.

    mdadm ignores all further AUTO lines.
    """
    return next((entry.words for entry in read_entries(path, "auto") if entry.path == path), [])


def forbids_assembly(path: Path) -> bool:
    """Return whether `path` itself forbids the assembly of every unlisted array with version 1.x metadata."""
    for word in read_auto_line(path):
        if word in {"yes", "no", "homehost"} or _MIRROR_METADATA.fullmatch(word):
            return word == "no" or word.startswith("-")
    return False
