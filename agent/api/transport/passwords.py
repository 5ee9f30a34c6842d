"""Passwords as the configuration has them: salted, and made by scrypt so that guessing takes long."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from base64 import b64decode, b64encode

COST, BLOCKS = 2**14, 8  # 16 MiB and some 50 ms for each try (RFC 7914)


def written(password: str) -> str:
    """For `password = "…"` of a [console.user.NAME]."""
    salt = secrets.token_bytes(16)
    return _text(salt, _made(password, salt))


def fits(password: str, known: str) -> bool:
    """Takes as long whatever is wrong."""
    _, salt, made = known.split(":")
    return hmac.compare_digest(_made(password, b64decode(salt + "==")), b64decode(made + "="))


def _text(salt: bytes, made: bytes) -> str:
    return ":".join(["scrypt", *(b64encode(part).decode().rstrip("=") for part in (salt, made))])


def _made(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(password.encode(errors="surrogatepass"), salt=salt, n=COST, r=BLOCKS, p=1, dklen=32)


# For names that there aren't. No password fits it, and none was hashed for it, which would delay every start.
NOBODYS = _text(secrets.token_bytes(16), secrets.token_bytes(32))
