"""Decides which files may follow although neither `compare`, a unit nor a package lists them.

The functions block.

Invariants:
- Such a file is a setting or a credential. It is never code, state or a file of the host, also not by a link.
- A file that an unprivileged user can edit selects only credentials of that same user.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path

from agent.readiness.comparison.file_facts import FileKind, read_facts
from agent.readiness.comparison.fingerprint import is_credential
from agent.readiness.comparison.scope import (
    Scope,
    always_differs,
    has_trusted_links,
    is_distributed,
    is_host_wide,
    is_named_like_settings,
)
from agent.readiness.essentials.code import is_named_like_code

_SCRIPTED_SETTINGS = re.compile(r".*(conf|settings).*", re.IGNORECASE)  # such as config.inc.php
_KEY_STORE = re.compile(r".*\.(jks|p12|pfx|der|key|keytab|keystore)")
_CREDENTIAL_DIRECTORIES = re.compile(r"/etc/(letsencrypt|ssl|pki)/.*")
# These are the keys of users, such as those in ~/.ssh, the agent's own keys, and the host's trust store.
_FOREIGN_DIRECTORIES = re.compile(r".*/(\.[^/]*|kagemusha|ca-certificates|ca-trust)/.*")
_CODE_MODE = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH | stat.S_ISUID | stat.S_ISGID


def is_setting(path: Path, scope: Scope, etc: Path) -> bool:
    """Return whether a file, or a link of root to one, holds an application's settings or credentials."""
    try:
        real = path.resolve(strict=True)
        facts = read_facts(real)
        if facts.kind is not FileKind.REGULAR or not has_trusted_links(path):
            return False
        is_secret = is_credential(real) or bool(_KEY_STORE.fullmatch(real.name))
        if any(_is_excluded(name, scope, etc, is_secret=is_secret) for name in {path, real}):
            return False
        if is_secret:  # Keys and certificates often have a careless mode, but are no scripts.
            return not (facts.head.startswith((b"#!", b"\x7fELF")) or is_named_like_code(real.name))
        if facts.mode & _CODE_MODE or facts.head.startswith(b"#!") or b"\0" in facts.head:
            return False
        if real.is_relative_to(etc):
            return not is_named_like_code(real.name) or bool(_SCRIPTED_SETTINGS.fullmatch(real.name))
        return is_named_like_settings(str(real)) and _is_privileged(real.stat().st_uid)
    except (OSError, RuntimeError):  # Before Python 3.13, a loop of links raises RuntimeError.
        return False


def may_select(naming: Path, named: Path) -> bool:
    """Return whether a file may follow only because the settings file `naming` names it.

    A file of an unprivileged user is probably the application's state, unless it is a credential.
    """
    try:
        author = naming.stat()
        user = named.stat().st_uid
    except OSError:
        return False
    is_protected = _is_privileged(author.st_uid) and not author.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    if _is_privileged(user):
        return is_protected
    is_secret = is_credential(named) or bool(_KEY_STORE.fullmatch(named.name))
    return is_secret and (is_protected or user == author.st_uid)


def _is_excluded(path: Path, scope: Scope, etc: Path, *, is_secret: bool) -> bool:
    name = str(path)
    if always_differs(path) or is_distributed(name) or scope.accepts(name) or scope.moves(path):
        return True
    if _FOREIGN_DIRECTORIES.fullmatch(name):
        return True
    is_hosts = path.is_relative_to(etc) and is_host_wide(path)
    return is_hosts and not (is_secret and _CREDENTIAL_DIRECTORIES.fullmatch(name))


def _is_privileged(uid: int) -> bool:
    return uid in {0, os.geteuid()}
