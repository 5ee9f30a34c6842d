"""Signed authentication tokens for the web console: sign-in links, sessions and admin tokens.

Tokens are signed (HMAC-SHA256) with a key that every node derives from the cluster key, so any node can
verify them.

Invariants:
- A token cannot be created or modified without the signing key.
- An expired token is never accepted.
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

from agent.decoding import decode_json

# Lifetime of a sign-in link from `kage console`. A link works once, and only on the node that printed it.
LINK_LIFETIME_S = 300
SESSION_LIFETIME_S = 12 * 3_600
MAX_TOKEN_LENGTH = 1_024

Kind = Literal["link", "session", "right"]
_LIFETIMES_S: Mapping[Kind, int] = {
    "link": LINK_LIFETIME_S,
    "session": SESSION_LIFETIME_S,
    "right": SESSION_LIFETIME_S,
}
Role = Literal["guest", "operator", "administrator"]
ROLES: tuple[Role, ...] = get_args(Role)  # Each role includes the permissions of the roles before it.


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """The claims of an authentication token: the user, the user's role and the expiry time."""

    id: str
    kind: Kind
    user: str
    role: Role
    until: float  # Expiry time, in seconds since the epoch.
    # If set, the token is valid only while the configuration lists this user with this role.
    by_password: bool = False
    node: str = ""  # The node whose console accepts a sign-in link. Sessions are valid on all nodes.
    right: str = ""  # An administrator's admin token for the agents, signed with a key that no console has.

    @property
    def issued_at(self) -> float:
        """Return the time at which the token was issued, in seconds since the epoch."""
        return self.until - _LIFETIMES_S[self.kind]


def issue_token(
    kind: Kind, user: str, role: Role, *, by_password: bool = False, node: str = "", right: str = ""
) -> Token:
    """Create a token with a random ID and the standard lifetime for its kind."""
    until = time.time() + _LIFETIMES_S[kind]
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


def encode_token(token: Token, secret: bytes) -> str:
    """Sign a token with `secret` and encode it as URL-safe base64 text."""
    body = msgspec.json.encode(token)
    return urlsafe_b64encode(hmac.digest(secret, body, "sha256") + body).decode().rstrip("=")


def verify_token(text: str, accepted: Sequence[bytes]) -> Token | None:
    """Decode a token and return it if it was signed with one of the `accepted` secrets and has not expired.

    Return None otherwise.
    """
    if len(text) > MAX_TOKEN_LENGTH or not text.isascii():
        return None
    try:
        signed = b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (NotBase64, ValueError):
        return None
    signature, body = signed[:32], signed[32:]
    if not any(hmac.compare_digest(signature, hmac.digest(secret, body, "sha256")) for secret in accepted):
        return None
    token = decode_json(body, type=Token)
    return token if time.time() < token.until else None
