"""The configuration and the keys in force, kept over restarts: an agent begins with what was accepted last.

Keeps:
- when `keep` returned, it is on disk, whole; if it didn't, the one before is, or whole the new one;
- nobody's edits of the file are lost when another node's configuration takes its place.
"""

from __future__ import annotations

import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.system.atomic_file import replace_file

NAME = "accepted.json"
KEYS = "accepted.key"  # as a key file


class KeptConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The text that was accepted, the file that it came from, and when."""

    text: str
    source: str
    accepted_time: float
    hierarchies: frozenset[HierarchyId] = frozenset()  # of this text and of all that were accepted before


class KeptDamaged(Exception):
    """It can't be read as what it is; says which file."""


def read_kept(state_dir: Path) -> KeptConfig | None:
    """What was accepted last; None if nothing ever was. Raises OSError and KeptDamaged."""
    path = state_dir / NAME
    try:
        return msgspec.json.decode(path.read_bytes(), type=KeptConfig)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise KeptDamaged(f"{path} is damaged ({error})") from error


def keep(state_dir: Path, config: Config, accepted_time: float) -> None:
    """Put this one in the place of the one before; raises OSError, and then the one before stays."""
    names = frozenset(each.name for each in config.cluster.hierarchies)
    with suppress(KeptDamaged):
        if (before := read_kept(state_dir)) is not None:
            names |= before.hierarchies
    kept = KeptConfig(
        text=config.text, source=str(config.source), accepted_time=accepted_time, hierarchies=names
    )
    replace_file(state_dir / NAME, msgspec.json.encode(kept))


def forget(state_dir: Path) -> None:
    """Begin without one the next time, as far as the disk lets us."""
    with suppress(OSError):
        (state_dir / NAME).unlink()


def replace_source(path: Path, text: str, in_force: str) -> tuple[Callable[[], None], Path | None]:
    """Write the configuration's file, with the mode that it has.

    Returns what undoes that, and where that is now which stood there and wasn't in force. Both raise OSError.
    """
    before, mode = path.read_bytes(), stat.S_IMODE(path.stat().st_mode)
    edits = None
    if before not in (text.encode(), in_force.encode()):
        edits = path.with_name(f"{path.name}.replaced")
        replace_file(edits, before, mode=mode)
    replace_file(path, text.encode(), mode=mode)
    return lambda: replace_file(path, before, mode=mode), edits
