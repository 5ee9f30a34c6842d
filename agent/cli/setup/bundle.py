"""What a node needs of its cluster, in one archive: the configuration, its history and the cluster's key.

Keeps: nothing else of the state directory gets into one, for an old vote could make a second owner; what an
archive replaces is shown, and somebody says yes to it.
"""

from __future__ import annotations

import difflib
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from agent.cli import exits
from agent.cli.common.archive import pack, unpack
from agent.cli.ui.terminal import complain
from agent.comm import keys
from agent.comm.keys import KeyFileError, Keyring
from agent.config.errors import ConfigError
from agent.config.load import parse, read_text
from agent.config.model import Config
from agent.reconfig.history import HISTORY
from agent.system.atomic_file import create_file, replace_file
from agent.system.text import plain
from recovery_kits.registry import kits

CONFIGURATION, KEY = "cluster.toml", "cluster.key"
MOST_BYTES = 16 << 20  # of one file; the history is the largest


def bundle_up(config: Config, state_dir: Path) -> bytes:
    """An archive of this node's; raises KeyFileError and OSError."""
    keys.load(config.key_file)  # a damaged one would be found when it is needed
    contents = {CONFIGURATION: config.text.encode(), KEY: config.key_file.read_bytes()}
    with suppress(FileNotFoundError):  # no agent ever ran here
        contents[HISTORY] = (state_dir / HISTORY).read_bytes()
    return pack(contents)


@dataclass(frozen=True)
class Bundle:
    """What an archive holds, and what is in place of it here."""

    config: Config
    keyring: Keyring
    text_before: str | None  # None: there is none that can be read
    keys_before: tuple[bytes, ...]
    history: bytes | None  # None: it has none

    @property
    def differs(self) -> list[Path]:
        """The files that it would change."""
        text = [self.config.source] if self.text_before != self.config.text else []
        return text + ([self.config.key_file] if self.keys_before != self.keyring.ids else [])

    def put_in_place(self, state_dir: Path) -> None:
        """On disk when it returns; raises OSError. No agent may start meanwhile."""
        self.keyring.keep(self.config.key_file)
        replace_file(self.config.source, self.config.text.encode())
        if self.history is not None and not (state_dir / HISTORY).exists():
            replace_file(state_dir / HISTORY, self.history)

    def unconfirmed(self, name: str, *, yes: bool) -> int:
        """Show what is replaced, if anything is, and ask; 0: go on. `name`: of the archive."""
        replaced = list(self._replaced(name))
        if not replaced or yes:
            return exits.OK
        sys.stderr.write(plain("\n".join(replaced) + "\n"))
        if not sys.stdin.isatty():
            complain(
                "this needs your confirmation, and standard input is no terminal",
                "to replace them, add --yes",
            )
            return exits.USAGE
        sys.stderr.write("type yes to replace: ")
        sys.stderr.flush()
        if sys.stdin.readline().strip() == "yes":
            return exits.OK
        complain("nothing was done", "to continue, type yes, or add --yes")
        return exits.REFUSED

    def _replaced(self, name: str) -> Iterator[str]:
        if self.text_before not in {None, self.config.text}:
            assert self.text_before is not None
            before, after = self.text_before.splitlines(), self.config.text.splitlines()
            yield from difflib.unified_diff(before, after, str(self.config.source), name, lineterm="")
        if self.keys_before not in {(), self.keyring.ids}:
            ids = [" and ".join(key.hex() for key in each) for each in (self.keys_before, self.keyring.ids)]
            yield f"{self.config.key_file}: key {ids[0]} would be replaced by {ids[1]}"


def read_bundle(file: Path, place: Path) -> Bundle:
    """For a configuration at `place`. Raises BadArchive, ConfigError and KeyFileError."""
    contents = unpack(file, (CONFIGURATION, KEY), MOST_BYTES, optional=(HISTORY,))
    with tempfile.TemporaryDirectory(prefix="kage-backup-") as folder:
        key = Path(folder) / KEY
        create_file(key, contents[KEY])
        keyring = keys.load(key)
    config = parse(contents[CONFIGURATION].decode(errors="replace"), place, kits(), None)
    try:
        text_before = read_text(place)
    except ConfigError:
        text_before = None
    try:
        keys_before = keys.load(config.key_file).ids
    except KeyFileError:
        keys_before = ()
    return Bundle(config, keyring, text_before, keys_before, contents.get(HISTORY))
