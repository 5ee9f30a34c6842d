"""What lets people in: signed with a key that every node derives from the cluster's, so each node takes it.

Keeps: nobody makes or changes one without that key, and none outlives its time.
"""

from __future__ import annotations

import hmac
import secrets
import time
from base64 import b64decode, urlsafe_b64encode
from binascii import Error as NotBase64
from collections.abc import Mapping, Sequence
from typing import Literal, get_args

import msgspec

LINK_S = 300  # an address from `kage console` is good for so long, and once, at the node that printed it
SESSION_S = 12 * 3_600
LONGEST = 1_024

Kind = Literal["link", "session", "right"]
_LASTS_S: Mapping[Kind, int] = {"link": LINK_S, "session": SESSION_S, "right": SESSION_S}
Role = Literal["guest", "operator", "administrator"]
ROLES: tuple[Role, ...] = get_args(Role)  # each may do what those before it may


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """Who may do what, until when."""

    id: str
    kind: Kind
    user: str
    role: Role
    until: float  # seconds since the epoch
    by_password: bool = False  # good only while the configuration has that user in that role
    node: str = ""  # whose console takes a link; sessions are good on all
    right: str = ""  # an administrator's, for the agents: signed with a key that no console has

    @property
    def made(self) -> float:
        """In seconds since the epoch."""
        return self.until - _LASTS_S[self.kind]


def make(
    kind: Kind, user: str, role: Role, *, by_password: bool = False, node: str = "", right: str = ""
) -> Token:
    """A new one."""
    until = time.time() + _LASTS_S[kind]
    return Token(
        id=secrets.token_hex(8),
        kind=kind,
        user=user,
        role=role,
        until=until,
        by_password=by_password,
        node=node,
        right=right,
    )


def write(token: Token, secret: bytes) -> str:
    """As it travels."""
    body = msgspec.json.encode(token)
    return urlsafe_b64encode(hmac.digest(secret, body, "sha256") + body).decode().rstrip("=")


def read(text: str, accepted: Sequence[bytes]) -> Token | None:
    """What it says, if it was signed with one of these secrets and isn't over."""
    if len(text) > LONGEST or not text.isascii():
        return None
    try:
        sealed = b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (NotBase64, ValueError):
        return None
    seal, body = sealed[:32], sealed[32:]
    if not any(hmac.compare_digest(seal, hmac.digest(secret, body, "sha256")) for secret in accepted):
        return None
    token = msgspec.json.decode(body, type=Token)
    return token if time.time() < token.until else None
