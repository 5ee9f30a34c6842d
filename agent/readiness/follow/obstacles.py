"""Finds, on a standby, the reason why settings that work on the owner would not work there.

`follow`, `kage protect` and `kage ready --copy` all use these tests.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.api.requests.files import FileContent
from agent.api.requests.follow import OwnWords, Proof
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase, message
from agent.readiness.comparison.packages import PackageDatabase
from agent.readiness.comparison.scope import Scope
from agent.readiness.files import disk
from agent.readiness.follow import bindings, coverage
from agent.readiness.follow.settings import is_setting
from agent.readiness.follow.staging import list_paths
from agent.system.text import shell_word

UNPROVED_GRACE_S = 600.0  # An operator may take this long between an edit and the reload without a warning.
_CREATE = "create what is missing on the standby"
_OWNERS_NAME = "add the name to /etc/hosts on the standby, or remove it from that of the owner if DNS has it"


class Obstacle(NamedTuple):
    """The reason why the owner's changes are not copied."""

    reason: Phrase
    grace_s: float = 0.0  # the time for which it raises no warning
    remedy: str = ""  # set if a plain copy would break the standby


async def find_package_gap(packages: PackageDatabase, proof: Proof) -> Obstacle | None:
    """Return the obstacle if this host lacks the owner's version of one of the application's packages."""
    await packages.refresh()
    installed = await packages.installed() if proof.packages else {}
    for package, version in proof.packages.items():
        if package not in installed or installed[package].version != version:
            return Obstacle(message("follow-package", package=package, version=version), UNPROVED_GRACE_S)
    return None


def find_lack(proof: Proof, paths: Sequence[str], arriving: Sequence[str], scope: Scope) -> Obstacle | None:
    """Return the obstacle if this host lacks a user, or a path that the new versions of `paths` name.

    The `arriving` files count as present. This blocks.
    """
    if users := bindings.find_missing_users(proof.users):
        return Obstacle(message("follow-user", items=list_paths(users)), remedy=_CREATE)
    missing = _find_missing(proof, paths, arriving, scope)
    return Obstacle(message("follow-missing", items=list_paths(missing)), remedy=_CREATE) if missing else None


def select_replaceable(paths: Sequence[str], scope: Scope) -> list[str]:
    """Return the offered files that this host lacks, or that are settings here, too."""
    return [
        path for path in paths if not os.path.lexists(path) or is_setting(Path(path), scope, coverage.ETC)
    ]


def find_binding(
    sources: Mapping[str, FileContent],
    proof: Proof,
    managed: Collection[str],
    scope: Scope,
    *,
    name: HierarchyId,
) -> Obstacle | None:
    """Return the obstacle if the new versions add something that can work only on the owner."""
    if found := bindings.find_bound_file(sources, proof.addresses, proof.host_name, scope, managed=managed):
        remedy = f"listen on all addresses, or {_describe_own_line(name, found[0])}"
        return Obstacle(message("follow-bound", item=found[0], address=found[1]), remedy=remedy)
    words = proof.own_words or OwnWords()
    if found := bindings.find_owners_address(sources, words.addresses, managed, scope):
        remedy = f"use an address that moves, or {_describe_own_line(name, found[0])}"
        return Obstacle(message("follow-address", item=found[0], address=found[1]), remedy=remedy)
    if found := bindings.find_owners_name(sources, words.names, scope):
        return Obstacle(message("follow-name", item=found[0], name=found[1]), remedy=_OWNERS_NAME)
    return None


def _describe_own_line(name: HierarchyId, path: str) -> str:
    return (
        "add the line to the standby's file with the standby's address, and run "
        f"`kage ready {name} --accept {shell_word(path)}:SETTING`, where SETTING is the line's first word; "
        "if that word is not a plain name, omit :SETTING to accept the whole file"
    )


def _find_missing(proof: Proof, paths: Sequence[str], arriving: Sequence[str], scope: Scope) -> list[str]:
    """Return the paths that only the new versions name, and that this host neither has nor receives."""
    current = b"\n".join(disk.read_file(Path(path), scope)[1] for path in paths)
    already_named = coverage.find_paths(current)
    return sorted(
        {
            required
            for named, required in proof.prerequisites.items()
            if named not in already_named
            and not os.path.exists(required)  # noqa: PTH110 (it raises no error for a name that is too long)
            and not any(Path(path).is_relative_to(required) for path in arriving)
        }
    )
