"""The cluster key file, which every node has, and the keys that are derived from it.

The file has one or two lines of 64 hex digits (32 bytes). The first line is the active key, which encrypts
outgoing traffic. Every key in the file is accepted for incoming traffic.

To rotate the key without interrupting communication, `add` a new key and copy the file to every node, then
`promote` it on every node, and then `drop_old` on every node. Running agents load each step automatically,
and reject a step that would cut off a reachable peer.

A key that `add` creates ends with the ID of its predecessor. That identifies the newer key on every node,
whichever release has copied or rewritten the file.

Invariants:
- A cluster key leaves this module only as input to a cipher or in the key file.
- Recovery kits receive only derived secrets, from which no cluster key can be recovered.
- No secret appears in a repr, an error, a log or a core dump.
- Each derived key serves exactly one purpose and one context.
- The key file is replaced atomically.
- Only `drop_new` deletes a key that is known to be the newer one.
"""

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
from agent.system.files.atomic_file import create_file, replace_file
from agent.system.processes.memory import disable_core_dumps
from agent.system.text import decode_text, shell_word

KEY_BYTES = 32
KEY_ID_BYTES = 4
MAX_KEYS = 2  # The active key and, during a rotation, its predecessor or successor.
MAX_FILE_BYTES = 1_024
_MODES = (0o400, 0o600)
_COPY_AGAIN = "Copy the complete file from another node again"
_DERIVATION = b"kagemusha 1"  # The HKDF label for key IDs and kit secrets, which outlive any wire version.

# The supported wire versions and the HKDF label of each. There are at most two, so that consecutive releases
# have one in common. The newer version is used only with peers that support it.
WIRE_VERSIONS: Mapping[int, bytes] = {1: _DERIVATION}


class KeyFileError(Exception):
    """The cluster key file cannot be read, used or written. The message gives the cause and any remedy."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path}: {problem}")
        self.path, self.problem = path, problem


class Keyring:
    """One or two cluster keys. The first (active) key encrypts, and every key is accepted for decryption.

    The keys can be replaced while the keyring is in use.
    """

    __slots__ = ("_keys", "wire")

    def __init__(self, keys: Sequence[bytes], wire: Mapping[int, bytes] = WIRE_VERSIONS) -> None:
        assert 1 <= len(keys) <= MAX_KEYS, len(keys)
        assert all(len(key) == KEY_BYTES for key in keys), "a cluster key is 32 bytes"
        disable_core_dumps()
        self._keys = {_key_id(key): key for key in keys}
        assert len(self._keys) == len(keys), "the keys must differ"
        self.wire = wire

    def __repr__(self) -> str:
        return f"<Keyring of {len(self._keys)}>"

    def __str__(self) -> str:
        """Return the key IDs for display, for example "Active key ID: 1a2b3c4d, also accepted: 5e6f7a8b"."""
        first, *others = (key_id.hex() for key_id in self._keys)
        return ", ".join((f"Active key ID: {first}", *(f"also accepted: {other}" for other in others)))

    def __contains__(self, key_id: bytes) -> bool:
        return key_id in self._keys

    @property
    def ids(self) -> tuple[bytes, ...]:
        """Return the IDs of all keys, starting with the active key.

        An ID is `KEY_ID_BYTES` long. IDs are not secret, because every frame header contains one.
        """
        return tuple(self._keys)

    @property
    def active_id(self) -> bytes:
        """Return the ID of the active key, which encrypts outgoing traffic."""
        return next(iter(self._keys))

    @property
    def newer_id(self) -> bytes | None:
        """Return the ID of the key that was added to replace the other one, or None if that is unknown."""
        return next((key_id for key_id, key in self._keys.items() if key[-KEY_ID_BYTES:] in self), None)

    def save(self, path: Path) -> None:
        """Atomically write the keys to `path` in the format that `load` reads. Raise OSError on failure."""
        replace_file(path, b"".join(key.hex().encode() + b"\n" for key in self._keys.values()), mode=0o400)

    def replace_keys(self, other: Keyring) -> None:
        """Replace the keys in place with those of `other`, so that every user of this keyring sees the
        change.
        """
        self._keys = other._keys

    def version_for(self, peer_version: int, attempt: int = 0) -> int:
        """Return the highest wire version that both this node and a peer support.

        `peer_version` is the peer's highest version, or 0 if it is not known yet. In that case the peer may
        support only one of this node's versions, so successive values of `attempt` cycle through them, oldest
        first.
        """
        if peer_version in self.wire:  # The peer supports nothing newer.
            return peer_version
        versions = sorted(self.wire)
        return max(
            (version for version in versions if version <= peer_version),
            default=versions[attempt % len(versions)],
        )

    def cipher(self, version: int, key_id: bytes, purpose: bytes, *context: bytes) -> ChaCha20Poly1305:
        """Derive the cipher for a wire version, a purpose and a context, such as the sender and its
        incarnation.

        Raise KeyError for an unknown key ID or wire version.
        """
        derivation = self.wire[version]
        return ChaCha20Poly1305(
            _derive(self._keys[key_id], KEY_BYTES, purpose, *context, derivation=derivation)
        )

    def secrets(self, purpose: str) -> tuple[bytes, ...]:
        """Derive a 32-byte secret for a recovery kit's `purpose` from each cluster key, the active key first.

        Every node derives the same secrets.
        """
        return tuple(_derive(key, KEY_BYTES, b"kit", purpose.encode()) for key in self._keys.values())

    def console_secrets(self) -> tuple[bytes, ...]:
        """Derive the web console's signing secret from each cluster key, the active key first."""
        return tuple(_derive(key, KEY_BYTES, b"console") for key in self._keys.values())

    def admin_token_secrets(self) -> tuple[bytes, ...]:
        """Derive the secret that authenticates admin tokens from each cluster key, the active key first.

        The web console does not have these secrets.
        """
        return tuple(_derive(key, KEY_BYTES, b"rights") for key in self._keys.values())


def load(path: Path) -> Keyring:
    """Read the cluster key file. Raise `KeyFileError` if it is invalid or if other users can read it."""
    return Keyring(_read(path))


def key_change_blockers(new: Keyring, old: Keyring, peers: Mapping[NodeId, Sequence[bytes]]) -> list[str]:
    """Return the reasons why changing from keyring `old` to `new` would cut this node off from a peer.

    `peers` has the key IDs of each reachable peer, the active key first. An empty result means that the
    change is safe.
    """
    if set(new.ids).isdisjoint(old.ids):
        restore = "restore the previous key file (the state directory has a copy named accepted.key)"
        reason = (
            "the file contains none of the keys in use, so other nodes could not decrypt this node's "
            f"messages: {restore}. To rotate the key, start with `kage keygen --add`"
        )
        if not peers:  # The key in use may be the wrong one.
            reason = (
                "the file contains none of the keys in use, and no other node is reachable with those keys. "
                "If the other nodes have this file, run `systemctl restart kagemusha`. "
                f"Otherwise, {restore}"
            )
        return [reason]
    reasons = []
    for peer, peer_ids in peers.items():
        if new.active_id not in peer_ids:
            reasons.append(
                f"{peer} does not have key {new.active_id.hex()} yet: copy the file with both keys to that "
                "node first"
            )
        if peer_ids[0] not in new:
            reasons.append(
                f"{peer} still encrypts with key {peer_ids[0].hex()}. If that is the old key, run "
                "`kage keygen --promote` on that node. If it is the new key, copy the key file from that node"
            )
    return reasons


def add(path: Path) -> Keyring:
    """Append a new random key to the key file. The key is accepted for decryption but is not active yet.

    Raise `KeyFileError` if the file already has two keys or cannot be read or written.
    """
    keys = _read(path)
    if len(keys) == MAX_KEYS:
        raise KeyFileError(
            path,
            "cannot add a key: the key file already contains two keys. Finish the "
            "key rotation with --promote and --drop-old first",
        )
    return _replace(path, [*keys, secrets.token_bytes(KEY_BYTES - KEY_ID_BYTES) + _key_id(keys[0])])


def promote(path: Path) -> Keyring:
    """Swap the two keys in the key file, so that the second one becomes the active key.

    Raise `KeyFileError` if the file has only one key or cannot be read or written.
    """
    first, second = _read_two(path)
    return _replace(path, [second, first])


def drop_old(path: Path) -> Keyring:
    """Remove the inactive key from the key file, so that traffic encrypted with it is no longer accepted.

    Raise `KeyFileError` if that key is the newer one or is missing, or if the file cannot be read or written.
    """
    first, second = _read_two(path)
    if Keyring([first, second]).newer_id == _key_id(second):
        raise KeyFileError(
            path,
            f"cannot delete the old key {_key_id(first).hex()}, because this node still sends with it. Run "
            "`kage keygen --promote` once first. To abandon the rotation, run `kage keygen --drop-new`",
        )
    return _replace(path, [first])


def drop_new(path: Path) -> Keyring:
    """Abandon a rotation by removing the inactive key from the key file.

    Raise `KeyFileError` if that key is the older one or is missing, or if the file cannot be read or written.
    """
    first, second = _read_two(path)
    if Keyring([first, second]).newer_id == _key_id(first):
        raise KeyFileError(
            path,
            f"cannot delete the new key {_key_id(first).hex()}, because this node sends with it. To return "
            "to the old key, first run `kage keygen --promote` again on every node that uses the new one",
        )
    return _replace(path, [first])


def _read_two(path: Path) -> list[bytes]:
    keys = _read(path)
    if len(keys) < MAX_KEYS:
        raise KeyFileError(
            path,
            "no key rotation is in progress: the key file contains only "
            "one key. Add a second key with --add first",
        )
    return keys


def _replace(path: Path, keys: Sequence[bytes]) -> Keyring:
    """Replace the contents of the key file with `keys`, and return them as a keyring."""
    ring = Keyring(keys)
    try:
        ring.save(path)
    except OSError as exc:
        raise KeyFileError(path, f"cannot replace the key file: {exc.strerror}") from exc
    return ring


def _read(path: Path) -> list[bytes]:
    """Return the keys in the key file.

    Raise `KeyFileError` if the file is missing, unreadable or malformed, or if other users can read it.
    """
    try:
        # O_NONBLOCK prevents the agent from hanging if the path is a named pipe.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError as exc:
        raise KeyFileError(
            path,
            "no such file. Copy the key file from another node, or create one for a new cluster with "
            "`kage keygen`",
        ) from exc
    except OSError as exc:
        raise KeyFileError(path, f"cannot open the key file: {exc.strerror}") from exc
    try:
        _check_owner(path, os.fstat(descriptor))
        text = os.read(descriptor, MAX_FILE_BYTES + 1)
    except OSError as exc:
        raise KeyFileError(path, f"cannot read the key file: {exc.strerror}") from exc
    finally:
        os.close(descriptor)
    return _parse(path, text)


def generate(path: Path, key: bytes | None = None) -> Keyring:
    """Create a key file with mode 0400 that contains `key`, or else a new random key.

    Raise `KeyFileError` if the path already exists or cannot be written.
    """
    key = key or secrets.token_bytes(KEY_BYTES)
    try:
        create_file(path, key.hex().encode() + b"\n", mode=0o400)
    except FileExistsError as exc:
        raise KeyFileError(
            path,
            "the key file already exists and is never overwritten. To generate a new key, move the file away "
            "first",
        ) from exc
    except FileNotFoundError as exc:
        raise KeyFileError(
            path, f"no such directory. Create it with `mkdir -p {shell_word(path.parent)}`"
        ) from exc
    except OSError as exc:
        raise KeyFileError(path, f"cannot write the key file: {exc.strerror}") from exc
    return Keyring([key])


def _check_owner(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeyFileError(path, "the key file is not a regular file")
    if status.st_uid != os.geteuid():
        raise KeyFileError(
            path,
            f"the key file is owned by uid {status.st_uid}, but the agent runs as uid {os.geteuid()}. "
            f"Run `chown {os.geteuid()} {shell_word(path)}`",
        )
    mode = stat.S_IMODE(status.st_mode)
    if mode not in _MODES:
        raise KeyFileError(
            path,
            f"the key file has mode {mode:04o} instead of 0400 or 0600. Run `chmod 0400 {shell_word(path)}`",
        )


def _parse(path: Path, text: bytes) -> list[bytes]:
    if len(text) > MAX_FILE_BYTES:
        raise KeyFileError(path, f"the file is longer than {MAX_FILE_BYTES} bytes, so it is not a key file")
    lines = decode_text(text).encode().split()
    if not 1 <= len(lines) <= MAX_KEYS:
        raise KeyFileError(
            path,
            f"the key file contains {len(lines)} words, but must contain exactly "
            "one key (or two during a key rotation). "
            f"{_COPY_AGAIN}",
        )
    keys = []
    for number, line in enumerate(lines, start=1):
        try:
            key = binascii.unhexlify(line)
        except binascii.Error:
            key = b""
        if len(key) != KEY_BYTES:
            raise KeyFileError(path, f"key {number} is not {2 * KEY_BYTES} hex digits. {_COPY_AGAIN}")
        keys.append(key)
    if len(set(keys)) != len(keys):
        raise KeyFileError(path, "the file contains the same key twice. Remove one of the two lines")
    return keys


def _key_id(key: bytes) -> bytes:
    return _derive(key, KEY_ID_BYTES, b"key id")


def _derive(
    key: bytes, length: int, purpose: bytes, *context: bytes, derivation: bytes = _DERIVATION
) -> bytes:
    """Derive `length` bytes from a cluster key with HKDF-SHA256 (RFC 5869).

    Each part of the HKDF info is prefixed with its length, so different contexts never have the same
    encoding.
    """
    parts = (derivation, purpose, *context)
    info = b"".join(len(part).to_bytes(2, "big") + part for part in parts)
    return HKDF(algorithm=SHA256(), length=length, salt=None, info=info).derive(key)
