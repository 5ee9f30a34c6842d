"""Compares the accounts that own a hierarchy's data or have their home in it.

Invariants:
- No password hash, and nothing that is derived from one, leaves this module.
- No account is changed or copied.
"""

import grp
import hashlib
import os
import pwd
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.api.reports.readiness_checks import CheckId
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.check_runner import own_finding
from agent.readiness.comparison.scope import Scope
from agent.system.text import shell_word
from recovery_kits.contract import Finding

ACCOUNTS = "accounts"  # the subject of the findings
SHADOW = Path("/etc/shadow")
MAX_REPORTED = 10
_DAY_S = 86_400


class Account(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a local account on one host."""

    uid: int
    gid: int
    group: str  # The name of the primary group, or "".
    home: str
    shell: str
    has_password: bool  # A login with a password is possible.
    changed_day: int  # The day of the last change of the password, as in shadow(5).
    expiry_day: int | None
    changed_time: float = 0.0  # The time at which this run of the agent has noticed a new password, or 0.
    watched_time: float = 0.0  # The time at which this run of the agent first read the account.


class _Watch(NamedTuple):
    digest: bytes
    watched_time: float
    changed_time: float


class Accounts:
    """Reads this host's accounts. The methods block, and may raise OSError."""

    def __init__(self) -> None:
        # shadow(5) records only the day of a change, which does not reveal a second change on that day.
        self._watches = dict[str, _Watch]()

    def of_data(self, roots: Sequence[Path]) -> dict[str, Account]:
        """Return the accounts, except root, that own the top of `roots` or have their home there."""
        if not roots:
            return {}
        owners = set[int]()
        for root in roots:
            with (
                suppress(FileNotFoundError, NotADirectoryError, PermissionError),
                os.scandir(root) as entries,
            ):
                owners.add(root.stat().st_uid)
                for entry in entries:
                    with suppress(FileNotFoundError):  # The application has just deleted it.
                        owners.add(entry.stat(follow_symlinks=False).st_uid)
        data = Scope(moving=roots)
        return {
            name: account
            for name, account in self.read().items()
            if account.uid != 0 and (account.uid in owners or data.moves(Path(account.home)))
        }

    def read(self) -> dict[str, Account]:
        """Return all local accounts, or none if this process may not read their passwords."""
        try:
            lines = SHADOW.read_text(errors="replace").splitlines()
        except FileNotFoundError, PermissionError:
            return {}
        accounts = dict[str, Account]()
        watches = dict[str, _Watch]()
        for fields in (line.split(":") for line in lines):
            with suppress(KeyError, ValueError):  # The line is malformed, or lacks its entry in /etc/passwd.
                name, password, changed, _, _, _, _, expiry, _ = fields
                entry = pwd.getpwnam(name)
                watches[name] = watch = self._watch(name, password)
                accounts[name] = Account(
                    uid=entry.pw_uid,
                    gid=entry.pw_gid,
                    group=_name_group(entry.pw_gid),
                    home=entry.pw_dir,
                    shell=entry.pw_shell,
                    has_password=not password.startswith(("!", "*")),
                    changed_day=int(changed or 0),
                    expiry_day=int(expiry) if expiry.isdigit() else None,
                    changed_time=watch.changed_time,
                    watched_time=watch.watched_time,
                )
        self._watches = watches
        return accounts

    def _watch(self, name: str, password: str) -> _Watch:
        hashed = password.lstrip("!*")
        digest = hashlib.sha256(hashed.encode()).digest() if hashed else b""
        watch = self._watches.get(name) or _Watch(digest, time.time(), 0.0)
        is_replaced = watch.digest not in {b"", digest}  # A first password shows in `has_password`.
        return _Watch(digest, watch.watched_time, time.time() if is_replaced else watch.changed_time)


def _name_group(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return ""


def without_directory_users(theirs: Mapping[str, Account], ours: Collection[str]) -> dict[str, Account]:
    """Return the owner's accounts, except those that this host knows from a source such as LDAP."""
    return {name: account for name, account in theirs.items() if name in ours or not _is_known(name)}


def _is_known(user: str) -> bool:
    try:
        pwd.getpwnam(user)
    except KeyError:
        return False
    return True


def compare_accounts(
    theirs: Mapping[str, Account],
    ours: Mapping[str, Account],
    *,
    owner: str,
    standby: str,
    required: Mapping[str, str],
) -> list[tuple[str, Finding]]:
    """Return a finding with its subject for each change that only the owner has.

    `required` has the subject of each user whose absence is a problem for every hierarchy.
    """
    found = list[tuple[str, Finding]]()
    for name, account in sorted(theirs.items()):
        for problem, command in _find_changes(name, account, ours.get(name), owner):
            finding = own_finding(problem, f"on {standby}, run `{command} {shell_word(name)}`")
            if name in required and name not in ours:
                found.append((required[name], replace(finding, code=CheckId.FILE_DIFFERS, path=name)))
            else:
                found.append((ACCOUNTS, replace(finding, code=CheckId.ACCOUNT_DIFFERS)))
    return found[:MAX_REPORTED]


def _find_changes(
    name: str, theirs: Account, ours: Account | None, owner: str
) -> Iterator[tuple[Phrase, str]]:
    """Yield each change of an account on the owner, with the command that repeats it on the standby."""
    shell = shell_word(theirs.shell)
    home = shell_word(theirs.home)
    if ours is None:
        group = f"groupadd --force --gid {theirs.gid} {shell_word(theirs.group)} && " if theirs.group else ""
        options = f"--uid {theirs.uid} --gid {theirs.gid} --no-create-home --home-dir {home} --shell {shell}"
        yield message("account-added", item=name, owner=owner), f"{group}useradd {options}"
        return
    if ours.home != theirs.home:
        yield message("account-home", item=name, owner=owner), f"usermod --home {home}"
    locks = list[str]()
    if ours.has_password and not theirs.has_password:
        locks.append("--lock")
    if theirs.expiry_day is not None and (ours.expiry_day is None or ours.expiry_day > theirs.expiry_day):
        day = time.strftime("%Y-%m-%d", time.gmtime(max(theirs.expiry_day, 1) * _DAY_S))
        locks += [f"--expiredate {day}"] if ours.expiry_day != 1 else []
    if _denies_login(theirs.shell) and not _denies_login(ours.shell):
        locks.append(f"--shell {shell}")
    if locks:
        yield message("account-locked", item=name, owner=owner), f"usermod {' '.join(locks)}"
    elif theirs.has_password and not ours.has_password:
        # After a forced move, this node may be the one on which the account was locked on purpose.
        yield message("account-usable", item=name, owner=owner), _set_password(name, theirs)
    elif theirs.has_password and _has_newer_password(theirs, ours):
        yield message("account-password", item=name, owner=owner), _set_password(name, theirs)


def _set_password(name: str, theirs: Account) -> str:
    """Return the command that sets a password, without making it look newer than the owner's."""
    if theirs.changed_day >= time.time() // _DAY_S:
        return "passwd"
    return f"passwd {shell_word(name)} && chage --lastday {theirs.changed_day}"


def _has_newer_password(theirs: Account, ours: Account) -> bool:
    if theirs.changed_day != ours.changed_day:
        return theirs.changed_day > ours.changed_day
    if theirs.changed_time // _DAY_S > theirs.changed_day + 1:  # The password has followed an earlier change.
        return False
    return ours.watched_time < theirs.changed_time and ours.changed_time < theirs.changed_time - _DAY_S


def _denies_login(shell: str) -> bool:
    return Path(shell).name in {"nologin", "false"}
