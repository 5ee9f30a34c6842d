"""The cluster key: a small file that every node has, and the keys derived from it.

The file holds one or two lines of 64 hex digits (32 bytes). The first line's key seals what this node
says; every line's key opens what it hears. To rotate without a silence: `add` a new key and copy the
file to every node, then `promote` it on every node, then `drop_old` on every node. Running agents take
each step over by themselves, and refuse one that a peer they hear couldn't follow.

Invariants: no key leaves this module except as input to a cipher, or in the file; what kits get is derived
for them and leads back to no key; nothing secret is in a repr, in an error, in a log or in a core dump; each
derived key serves one purpose and one context, never two; the file is replaced whole or not at all.
"""

from __future__ import annotations

import binascii
import os
import secrets
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.core.ids import NodeId
from agent.system.atomic_file import create_file, replace_file
from agent.system.memory import keep_from_dumps
from agent.system.text import decoded

KEY_BYTES = 32
KEY_ID_BYTES = 4
MAX_KEYS = 2  # the one in use, and the one before or after it
MAX_FILE_BYTES = 1_024
_MODES = (0o400, 0o600)
_COPY_AGAIN = "copy the whole file again from another node"
_DERIVATION = b"kagemusha 1"  # of key ids and kits' secrets: these outlive a version of the wire

# The versions of the wire that this agent opens, and what each one's keys are derived with. At most two, so
# that neighbouring versions of the agent share one; the newer is spoken only to peers that open it.
WIRE: Mapping[int, bytes] = {1: _DERIVATION}


class KeyFileError(Exception):
    """The key file can't be used or made; the text says why and what to do."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path}: {problem}")
        self.path, self.problem = path, problem


class Keyring:
    """One or two cluster keys. The first seals; all of them open. May become another one while in use."""

    __slots__ = ("_keys", "wire")

    def __init__(self, keys: Sequence[bytes], wire: Mapping[int, bytes] = WIRE) -> None:
        assert 1 <= len(keys) <= MAX_KEYS, len(keys)
        assert all(len(key) == KEY_BYTES for key in keys), "a cluster key is 32 bytes"
        keep_from_dumps()
        self._keys = {_derive(key, KEY_ID_BYTES, b"key id"): key for key in keys}
        assert len(self._keys) == len(keys), "the keys must differ"
        self.wire = wire

    def __repr__(self) -> str:
        return f"<Keyring of {len(self._keys)}>"

    def __str__(self) -> str:
        """By ids, for people: "seals with 1a2b3c4d, opens 5e6f7a8b too"."""
        first, *others = (key_id.hex() for key_id in self._keys)
        return ", ".join((f"seals with {first}", *(f"opens {other} too" for other in others)))

    def __contains__(self, key_id: bytes) -> bool:
        return key_id in self._keys

    @property
    def ids(self) -> tuple[bytes, ...]:
        """Of all keys, KEY_ID_BYTES each; the first seals. Ids aren't secret: every frame names one."""
        return tuple(self._keys)

    @property
    def newest(self) -> bytes:
        """The id of the key that seals."""
        return next(iter(self._keys))

    def keep(self, path: Path) -> None:
        """Put these keys into a file as `load` reads it, in the place of what was there; raises OSError."""
        replace_file(path, b"".join(key.hex().encode() + b"\n" for key in self._keys.values()), mode=0o400)

    def become(self, other: Keyring) -> None:
        """Hold the other's keys from now on, for everybody who holds this ring."""
        self._keys = other._keys

    def version_for(self, opens: int, turn: int = 0) -> int:
        """The newest version of the wire that a peer opens too, whose newest is `opens`.

        0: it wasn't heard yet. Then each has its turn, the oldest first: it may open only one of them.
        """
        if opens in self.wire:  # for it is the newest that the peer opens
            return opens
        versions = sorted(self.wire)
        return max((each for each in versions if each <= opens), default=versions[turn % len(versions)])

    def cipher(self, version: int, key_id: bytes, purpose: bytes, *context: bytes) -> ChaCha20Poly1305:
        """The cipher for one purpose and context (sender, incarnation, …) in that version of the wire.

        KeyError for an unknown id or version.
        """
        derivation = self.wire[version]
        return ChaCha20Poly1305(
            _derive(self._keys[key_id], KEY_BYTES, purpose, *context, derivation=derivation)
        )

    def secrets(self, purpose: str) -> tuple[bytes, ...]:
        """32 bytes for a kit's purpose from each key, the one that seals first: the same on all nodes."""
        return tuple(_derive(key, KEY_BYTES, b"kit", purpose.encode()) for key in self._keys.values())

    def console_secrets(self) -> tuple[bytes, ...]:
        """The same, for what the console signs."""
        return tuple(_derive(key, KEY_BYTES, b"console") for key in self._keys.values())

    def rights_secrets(self) -> tuple[bytes, ...]:
        """The same, for what administrators prove theirs with; the console doesn't know it."""
        return tuple(_derive(key, KEY_BYTES, b"rights") for key in self._keys.values())


def load(path: Path) -> Keyring:
    """Read the key file, once it is certain that only its owner can; KeyFileError otherwise."""
    return Keyring(_read(path))


def objections(new: Keyring, old: Keyring, peers: Mapping[NodeId, Sequence[bytes]]) -> list[str]:
    """Why `new` can't follow `old` without cutting a peer off; `peers` are the key ids of those heard."""
    if set(new.ids).isdisjoint(old.ids):
        back = "put back the file that was there (a copy is accepted.key in the state directory)"
        stranger = (
            "it holds none of the keys in force, so other nodes couldn't read this node's messages; "
            f"{back}; to change the key, start with `kage keygen --add`"
        )
        if not peers:  # the wrong key may be the one in force
            stranger = (
                "it holds none of the keys in force, and no other node is heard with those. If the other "
                f"nodes have this file: systemctl restart kagemusha. If not: {back}"
            )
        return [stranger]
    reasons = []
    for peer, its_ids in peers.items():
        if new.newest not in its_ids:
            reasons.append(f"{peer} doesn't hold key {new.newest.hex()} yet: copy both keys there first")
        if its_ids[0] not in new:
            reasons.append(
                f"{peer} still sends with key {its_ids[0].hex()}: if that is the old key, run "
                "`kage keygen --promote` there; if it is the new one, copy the key file from there"
            )
    return reasons


def add(path: Path) -> Keyring:
    """Put a fresh second key into the file, which opens and doesn't seal yet; KeyFileError if it can't be."""
    keys = _read(path)
    if len(keys) == MAX_KEYS:
        raise KeyFileError(path, "holds two keys already; finish with --promote and --drop-old first")
    return _replace(path, [*keys, secrets.token_bytes(KEY_BYTES)])


def promote(path: Path) -> Keyring:
    """Let the two keys change places: the second seals from now on; KeyFileError if it can't be."""
    first, second = _read_two(path)
    return _replace(path, [second, first])


def drop_old(path: Path) -> Keyring:
    """Take the second key out of the file: what it sealed opens no more; KeyFileError if it can't be."""
    first, _ = _read_two(path)
    return _replace(path, [first])


def _read_two(path: Path) -> list[bytes]:
    keys = _read(path)
    if len(keys) < MAX_KEYS:
        raise KeyFileError(path, "holds one key; put a second one into it with --add first")
    return keys


def _replace(path: Path, keys: Sequence[bytes]) -> Keyring:
    """Write these keys in the place of the file."""
    ring = Keyring(keys)
    try:
        ring.keep(path)
    except OSError as exc:
        raise KeyFileError(path, f"can't be replaced: {exc.strerror}") from exc
    return ring


def _read(path: Path) -> list[bytes]:
    """The keys in the file; KeyFileError if there are none to be had, or others could read them too."""
    try:
        # O_NONBLOCK: a named pipe in its place must not hang the agent.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError as exc:
        raise KeyFileError(
            path, "no such file; copy it from another node, or for a new cluster make it with `kage keygen`"
        ) from exc
    except OSError as exc:
        raise KeyFileError(path, f"can't be opened: {exc.strerror}") from exc
    try:
        _check_owner(path, os.fstat(descriptor))
        text = os.read(descriptor, MAX_FILE_BYTES + 1)
    except OSError as exc:
        raise KeyFileError(path, f"can't be read: {exc.strerror}") from exc
    finally:
        os.close(descriptor)
    return _parse(path, text)


def generate(path: Path) -> Keyring:
    """Write a fresh random key to a new file of mode 0400; KeyFileError if anything is there already."""
    key = secrets.token_bytes(KEY_BYTES)
    try:
        create_file(path, key.hex().encode() + b"\n", mode=0o400)
    except FileExistsError as exc:
        raise KeyFileError(
            path, "exists already and is never overwritten; to make another key, move this file away first"
        ) from exc
    except FileNotFoundError as exc:
        raise KeyFileError(path, f"no such directory; mkdir -p {path.parent}") from exc
    except OSError as exc:
        raise KeyFileError(path, f"can't be written: {exc.strerror}") from exc
    return Keyring([key])


def _check_owner(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeyFileError(path, "is not a regular file")
    if status.st_uid != os.geteuid():
        raise KeyFileError(
            path,
            f"belongs to uid {status.st_uid} and the agent runs as uid {os.geteuid()}; "
            f"run `chown {os.geteuid()} {path}`",
        )
    mode = stat.S_IMODE(status.st_mode)
    if mode not in _MODES:
        raise KeyFileError(path, f"has mode {mode:04o}; run `chmod 0400 {path}`")


def _parse(path: Path, text: bytes) -> list[bytes]:
    if len(text) > MAX_FILE_BYTES:
        raise KeyFileError(path, f"is longer than {MAX_FILE_BYTES} bytes: not a key file")
    lines = decoded(text).encode().split()
    if not 1 <= len(lines) <= MAX_KEYS:
        raise KeyFileError(
            path, f"holds {len(lines)} keys, not one, or two while keys are rotated; {_COPY_AGAIN}"
        )
    keys = []
    for number, line in enumerate(lines, start=1):
        try:
            key = binascii.unhexlify(line)
        except binascii.Error:
            key = b""
        if len(key) != KEY_BYTES:
            raise KeyFileError(path, f"key {number} is not {2 * KEY_BYTES} hex digits; {_COPY_AGAIN}")
        keys.append(key)
    if len(set(keys)) != len(keys):
        raise KeyFileError(path, "holds the same key twice; remove one")
    return keys


def _derive(
    key: bytes, length: int, purpose: bytes, *context: bytes, derivation: bytes = _DERIVATION
) -> bytes:
    """HKDF-SHA256 (RFC 5869). Each part goes in with its length: no two contexts look the same."""
    parts = (derivation, purpose, *context)
    info = b"".join(len(part).to_bytes(2, "big") + part for part in parts)
    return HKDF(algorithm=SHA256(), length=length, salt=None, info=info).derive(key)
