"""The configurations that were in force here, the newest last: to go back to, and to tell whose is older.

Keeps: `MOST` of them at most, and no more than `MOST_BYTES`; nothing is written over what wasn't read yet, or
can't be. Whoever finds another node's newest among its
own earlier ones is ahead of that node, and not merely different.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.config.model import Config
from agent.core.ids import NodeId
from agent.core.phrases import Words, say
from agent.i18n import in_english
from agent.runtime.result import Rejection
from agent.system.atomic_file import replace_file
from agent.system.blocking import Disk

HISTORY = "configurations.json"  # in the state directory
WAITING = "waiting.json"  # there, too: what was applied to all nodes and only the agent's next life takes up
MOST = 50
MOST_BYTES = 4 << 20  # of their texts
DISK_S, LOAD_AGAIN_S = 5.0, 5.0
OPEN_S = 3.0  # for the earlier ones to be read, when somebody wants a change

_log = logging.getLogger(__name__)


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """One configuration, as it came into force."""

    number: int  # one more than any that was known where it was made
    digest: str
    text: str
    time: float
    node: str  # where it was made
    applied: bool = False  # on all nodes; False: that node's own file was changed


class Versions:
    """On this node. `load` and `save` block, and raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path, self.loaded = path, False
        self._all = list[Version]()

    def load(self) -> None:
        """What an earlier life of the agent kept; what can't be understood is laid aside."""
        try:
            self._all = msgspec.json.decode(self.path.read_bytes(), type=list[Version])
        except FileNotFoundError:
            pass
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            aside = self.path.replace(self.path.with_name(f"{self.path.name}.damaged"))
            _log.warning("%s is damaged, and is %s now: %s", self.path, aside, error)
        self.loaded = True

    def save(self) -> None:
        """Return when it is on disk."""
        assert self.loaded, "it would be written over"
        replace_file(self.path, msgspec.json.encode(self._all))

    def all(self) -> tuple[Version, ...]:
        """The oldest first."""
        return tuple(self._all)

    @property
    def newest(self) -> Version | None:
        """The one in force; None before the first."""
        return self._all[-1] if self._all else None

    def find(self, number: int) -> Version | None:
        """The last one of that number."""
        return next((each for each in reversed(self._all) if each.number == number), None)

    def add(self, version: Version) -> None:
        """It is in force from now on."""
        self._all.append(version)
        room = MOST_BYTES
        for at in range(len(self._all) - 1, -1, -1):
            room -= len(self._all[at].text)
            if room < 0 or len(self._all) - at > MOST:
                del self._all[: at + 1]
                break
        if not self._all:  # one that is larger than all together may be
            self._all.append(version)


class Expected(NamedTuple):
    """A version that is about to come into force here."""

    version: Version
    how: Words  # it was applied; in English on disk


def await_restart(state_dir: Path, expected: Expected) -> None:
    """An agent that is killed before its turn comes goes on with this; raises OSError."""
    replace_file(state_dir / WAITING, msgspec.json.encode(expected._replace(how=in_english(expected.how))))


def forget_restart(state_dir: Path) -> None:
    """It has been taken up, or never will be; raises OSError."""
    (state_dir / WAITING).unlink(missing_ok=True)


def awaited(state_dir: Path, text: str) -> Expected | None:
    """What an earlier life was to take up, if it is this text."""
    try:
        expected = msgspec.json.decode((state_dir / WAITING).read_bytes(), type=Expected)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):  # then people are told what waits
        return None
    return expected if expected.version.text == text else None


class ConfigHistory:
    """Has each configuration that comes into force entered, and on disk soon after."""

    def __init__(self, path: Path, me: NodeId) -> None:
        self.versions = Versions(path)
        self.expected: Expected | None = None
        self._me, self._disk, self._open = me, Disk(DISK_S), asyncio.Event()

    async def open(self, config: Config) -> None:
        """Return once the earlier ones are known, with the one that the agent began with."""
        while not self.versions.loaded:
            try:
                await self._disk.do(self.versions.load)
            except OSError as error:
                _log.warning("%s can't be read yet: %s", self.versions.path, error)
                await asyncio.sleep(LOAD_AGAIN_S)
        self.enter(config)
        self._open.set()

    async def check_loaded(self) -> Rejection | None:
        """Wait briefly for the history to load. Until then, a change would overwrite it and is rejected."""
        with suppress(TimeoutError):
            async with asyncio.timeout(OPEN_S):
                await self._open.wait()
        if self._open.is_set():
            return None
        return Rejection(say("history-unreadable", path=str(self.versions.path)))

    def enter(self, config: Config) -> Words:
        """It is in force; what to call it."""
        newest, expected = self.versions.newest, self.expected
        if not self.versions.loaded:
            return "a new configuration"
        if expected is not None and expected.version.text == config.text:
            self.expected = None
            version = msgspec.structs.replace(expected.version, digest=config.digest, time=time.time())
            which = say("version-applied", number=version.number, node=version.node, how=expected.how)
        elif newest is not None and newest.digest == config.digest:
            return say("version", number=newest.number)
        else:
            version = Version(
                number=(newest.number if newest else 0) + 1,
                digest=config.digest,
                text=config.text,
                time=time.time(),
                node=self._me,
            )
            which = say("version-from-file", number=version.number)
        self.versions.add(version)
        self._saving = asyncio.create_task(self._save(), name="versions")
        return which

    async def _save(self) -> None:
        try:
            await self._disk.do(self.versions.save)
        except OSError as error:
            _log.warning("earlier configurations can't be kept: %s", error)
