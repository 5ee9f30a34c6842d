"""Signed authentication tokens for the web console: sign-in links, sessions and admin tokens.

Tokens are signed (HMAC-SHA256) with a key that every node derives from the cluster key, so any node can
verify them.

Invariants:
- A token cannot be created or modified without the signing key.
- An expired token is never accepted.
- A token that was obtained with a password is bound to that password and to the role of its user.
"""

import hashlib
import hmac
import re
import secrets
import time
from base64 import b64decode, urlsafe_b64encode
from binascii import Error as NotBase64
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, get_args

import msgspec

from agent.api.reports import ConsoleUser
from agent.core.text.phrases import Phrase, message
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
    # If set, the token is valid only while the configuration lists this user with this role and password.
    by_password: bool = False
    credential: str = ""  # The fingerprint of that password's salted hash.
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


def issue_for_user(kind: Kind, user: ConsoleUser, *, right: str = "") -> Token:
    """Create a token for a user who has signed in with a password, bound to that password and role."""
    token = issue_token(kind, user.name, user.role, by_password=True, right=right)
    return msgspec.structs.replace(token, credential=_fingerprint(user))


def revocation_reason(
    token: Token, users: Iterable[ConsoleUser], signed_out: Collection[str]
) -> Phrase | None:
    """Return why a correctly signed token is no longer valid, or None if it is still valid."""
    if token.id in signed_out:
        return message("session-signed-out")
    if token.by_password and not any(
        (user.name, user.role) == (token.user, token.role) and _fingerprint(user) == token.credential
        for user in users
    ):
        return message("session-user-changed", user=token.user)
    return None


def _fingerprint(user: ConsoleUser) -> str:
    """Identify a password hash. Without the random salt, the result does not help to guess passwords."""
    return hashlib.sha256(user.password.encode()).hexdigest()[:16]


def bearer_token(authorization: str, kind: Kind, hex_secrets: Iterable[str]) -> Token | None:
    """Return the token in an Authorization header, or None unless it is signed, unexpired and of `kind`."""
    scheme, _, text = authorization.partition(" ")
    token = verify_token(text, [bytes.fromhex(secret) for secret in hex_secrets])
    return token if scheme == "Bearer" and token is not None and token.kind == kind else None


def encode_token(token: Token, secret: bytes) -> str:
    """Sign a token with `secret` and encode it as URL-safe base64 text."""
    body = msgspec.json.encode(token)
    return urlsafe_b64encode(hmac.digest(secret, body, "sha256") + body).decode().rstrip("=")


def verify_token(text: str, accepted: Sequence[bytes]) -> Token | None:
    """Decode a token and return it if it was signed with one of the `accepted` secrets and has not expired.

    Return None otherwise.
    """
    token = _decode_signed(text, accepted)
    return token if token is not None and time.time() < token.until else None


def has_expired(authorization: str, kind: Kind, hex_secrets: Iterable[str]) -> bool:
    """Return whether an Authorization header has a correctly signed token of `kind` that has expired."""
    token = _decode_signed(authorization.partition(" ")[2], [bytes.fromhex(secret) for secret in hex_secrets])
    return token is not None and token.kind == kind and time.time() >= token.until


def _decode_signed(text: str, accepted: Sequence[bytes]) -> Token | None:
    if len(text) > MAX_TOKEN_LENGTH or not re.fullmatch(r"[\w-]*", text, re.ASCII):
        return None
    try:
        signed = b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except NotBase64, ValueError:
        return None
    signature, body = signed[:32], signed[32:]
    if not any(hmac.compare_digest(signature, hmac.digest(secret, body, "sha256")) for secret in accepted):
        return None
    return decode_json(body, type=Token)
