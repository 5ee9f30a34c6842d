"""Salted scrypt hashes of web console passwords, in the format that the configuration file stores."""

import hashlib
import hmac
import secrets
from base64 import b64decode, b64encode

COST, BLOCKS = 2**14, 8  # Each hash takes 16 MiB and about 50 ms (RFC 7914).


def hash_password(password: str) -> str:
    """Hash a password with a random salt, for the `password` key of a `[console.user.NAME]` table."""
    salt = secrets.token_bytes(16)
    return _format_hash(salt, _scrypt(password, salt))


def verify_password(password: str, stored_hash: str) -> bool:
    """Return whether `password` matches the stored hash. The comparison takes constant time."""
    _, salt, digest = stored_hash.split(":")
    return hmac.compare_digest(_scrypt(password, b64decode(salt + "==")), b64decode(digest + "="))


def _format_hash(salt: bytes, digest: bytes) -> str:
    return ":".join(["scrypt", *(b64encode(part).decode().rstrip("=") for part in (salt, digest))])


def _scrypt(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(password.encode(errors="surrogatepass"), salt=salt, n=COST, r=BLOCKS, p=1, dklen=32)


# Checked in place of a real hash if the user name is unknown, so that the check takes the same time. No
# password matches it. It consists of random bytes, because computing a hash would delay every start.
DUMMY_HASH = _format_hash(secrets.token_bytes(16), secrets.token_bytes(32))
