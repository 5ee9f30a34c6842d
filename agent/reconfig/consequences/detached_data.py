"""Finds the data that stays on a mirror when the resources that `kage protect` created for it are deleted.

Such a deletion is a valid change, so the agents accept it. A rollback, which would cause it as a side effect,
and the commands that would ignore the data afterwards, use these functions.
"""

import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agent.reconfig.consequences.data_layout import DataLayout


@dataclass(frozen=True, kw_only=True)
class DetachedData:
    """A directory on a volume that stays, which a service has used and no resource provides any more."""

    tag: str  # The service's resource.
    unit: str
    path: Path  # The directory as the service knew it.
    copy: Path  # The directory on the volume.


def find_deleted_services(active: str, proposed: str) -> list[DetachedData]:
    """Return the data that a change of the configuration's text detaches by deleting its service."""
    after = _read_layout(proposed)
    kept = {service.tag for service in after.services}
    return [data for data in _compare(_read_layout(active), after) if data.tag not in kept]


def find_detached(name: str, versions: Sequence[tuple[int, str]]) -> dict[DetachedData, int]:
    """Return a hierarchy's detached directories, each with the number of the last version that had it.

    `versions` are the numbers and texts of the history, which ends with the active version.
    """
    found = dict[DetachedData, int]()
    active = _read_layout(versions[-1][1] if versions else "", name)
    for number, text in reversed(versions):
        if not (layout := _read_layout(text, name)).devices:  # Earlier versions describe another mirror.
            break
        for data in _compare(layout, active):
            if data.path != data.copy:
                found.setdefault(data, number)
    return found


def _read_layout(text: str, name: str | None = None) -> DataLayout:
    """Return the layout of all hierarchies or of one. It is empty for a version that cannot be read."""
    try:
        tables = tomllib.loads(text.removeprefix("\ufeff"))["hierarchy"]
        return DataLayout({"hierarchy": tables if name is None else {name: tables[name]}}, {})
    except tomllib.TOMLDecodeError, msgspec.ValidationError, KeyError:
        return DataLayout({}, {})


def _compare(before: DataLayout, after: DataLayout) -> Iterator[DetachedData]:
    provided = {new.volume / new.directory for new in after.locations if new.volume}
    for service in before.services:
        for old in service.uses:
            if old.volume is None or (old.hierarchy, old.volume) not in after.devices:
                continue
            path = old.path
            copy = old.volume / old.directory
            if service.data == copy / "data" and service.tag == f"{old.hierarchy}-server":
                path = copy = copy / "data"  # A database without a unit has no bind mount.
            if copy not in provided:
                yield DetachedData(tag=service.tag, unit=service.unit, path=Path(path), copy=Path(copy))
