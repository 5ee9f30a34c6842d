"""The archive that `kage backup` and `kage join` use: the configuration, its history and the cluster key.

Invariants:
- The history is the only file from the state directory in a bundle, because restoring an old vote could give
  a hierarchy two owners.
- Existing files are replaced only after the operator has seen the differences and confirmed, or with `--yes`.
"""

import difflib
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from agent.comm import keys
from agent.comm.keys import KeyFileError, Keyring
from agent.config.errors import ConfigError
from agent.config.load import parse, read_text
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.provision import unshared_key
from agent.reconfig.active import SavedConfigDamagedError, read_saved_config, save_config
from agent.reconfig.history import HISTORY_FILE, clear_pending_restart
from agent.system.files.atomic_file import create_file, replace_file
from agent.system.text import sanitize
from agent.terminal import exits
from agent.terminal.archive import pack, unpack
from agent.terminal.output import print_error, read_line
from recovery_kits.registry import kits

CONFIGURATION, KEY = "cluster.toml", "cluster.key"
MAX_FILE_BYTES = 16 << 20  # The limit for each file in the archive; the history is the largest.


def create_bundle(config: Config, state_dir: Path) -> bytes:
    """Return an archive of this node's configuration, history and cluster key.

    Raise KeyFileError if the key file is missing or invalid, and OSError if another read fails.
    """
    # Validate the key now, so that damage is not first discovered during a restore.
    keys.load(config.key_file)
    unshared_key.revoke(state_dir)
    contents = {CONFIGURATION: config.text.encode(), KEY: config.key_file.read_bytes()}
    with suppress(FileNotFoundError):  # There is no history if no agent has ever run on this host.
        contents[HISTORY_FILE] = (state_dir / HISTORY_FILE).read_bytes()
    return pack(contents)


@dataclass(frozen=True)
class Bundle:
    """The parsed contents of a backup or join archive, and the local files that they would replace."""

    config: Config
    keyring: Keyring
    text_before: str | None  # The installed configuration; None if it is missing or unreadable.
    keys_before: tuple[bytes, ...]  # The IDs of the installed keys; empty if the key file cannot be loaded.
    history: bytes | None  # None if the archive has no configuration history.

    @property
    def changed_files(self) -> list[Path]:
        """Return the paths of the configuration and key files that installing the bundle would change."""
        text = [self.config.source] if self.text_before != self.config.text else []
        return text + ([self.config.key_file] if self.keys_before != self.keyring.ids else [])

    def install(self, state_dir: Path) -> None:
        """Write the key and the configuration durably, and the history unless this node already has one.

        The caller must prevent an agent from starting during the call. Raise OSError if a write fails.
        """
        self.keyring.save(self.config.key_file)
        replace_file(self.config.source, self.config.text.encode())
        if self.history is not None and not (state_dir / HISTORY_FILE).exists():
            replace_file(state_dir / HISTORY_FILE, self.history)

    def supersede_former_membership(self, state_dir: Path, node: NodeId) -> None:
        """Replace the saved configuration and the history if they date from before the removal of `node`.

        The agent would otherwise start with the saved configuration, as the host that was removed. With the
        new one, it discards its votes. Raise OSError if a write fails.
        """
        try:
            if (saved := read_saved_config(state_dir)) is None:
                return
            before = parse(saved.text, self.config.source, kits(), None).cluster
        except SavedConfigDamagedError, ConfigError:
            return  # The agent ignores such a saved configuration.
        if node in before.nodes and before.replaced.count(node) >= self.config.cluster.replaced.count(node):
            return
        clear_pending_restart(state_dir)
        replace_file(state_dir / HISTORY_FILE, self.history or b"[]")
        save_config(state_dir, self.config, time.time())  # This is last, so that a retry repeats every step.

    def confirm_replacement(self, name: str, *, yes: bool) -> int:
        """Show the existing content that the bundle would replace, and ask the operator for confirmation.

        Return 0 to proceed, or the exit code with which to abort. There is no prompt if nothing would be
        replaced or if `yes` is set. `name` labels the archive in the diff.
        """
        replaced = list(self._describe_replacements(name))
        if not replaced or yes:
            return exits.OK
        sys.stderr.write(sanitize("\n".join(replaced) + "\n"))
        if not sys.stdin.isatty():
            print_error(
                "cannot ask for confirmation to replace the existing files: standard input is not a terminal",
                "add --yes to replace them without confirmation",
            )
            return exits.USAGE
        sys.stderr.write("Type yes to replace the existing files: ")
        sys.stderr.flush()
        if read_line().strip() == "yes":
            return exits.OK
        print_error(
            "cancelled; no files were replaced",
            "to replace the files, run the command again and type yes, or add --yes",
        )
        return exits.REFUSED

    def _describe_replacements(self, name: str) -> Iterator[str]:
        if self.text_before not in {None, self.config.text}:
            assert self.text_before is not None
            before, after = self.text_before.splitlines(), self.config.text.splitlines()
            yield from difflib.unified_diff(before, after, str(self.config.source), name, lineterm="")
        if self.keys_before not in {(), self.keyring.ids}:
            ids = [
                " and ".join(key.hex() for key in key_ids) for key_ids in (self.keys_before, self.keyring.ids)
            ]
            yield f"{self.config.key_file}: cluster key {ids[0]} would be replaced by {ids[1]}"


def read_bundle(file: Path, config_path: Path) -> Bundle:
    """Read and validate the archive `file`, whose configuration is to be installed at `config_path`.

    Raise BadArchiveError, ConfigError or KeyFileError if the archive, configuration or key is invalid.
    """
    contents = unpack(file, (CONFIGURATION, KEY), MAX_FILE_BYTES, optional=(HISTORY_FILE,))
    with tempfile.TemporaryDirectory(prefix="kage-backup-") as folder:
        key = Path(folder) / KEY
        create_file(key, contents[KEY])
        keyring = keys.load(key)
    config = parse(contents[CONFIGURATION].decode(errors="replace"), config_path, kits(), None)
    try:
        text_before = read_text(config_path)
    except ConfigError:
        text_before = None
    try:
        keys_before = keys.load(config.key_file).ids
    except KeyFileError:
        keys_before = ()
    return Bundle(config, keyring, text_before, keys_before, contents.get(HISTORY_FILE))
