"""What an operator asked for beyond the configuration; it outlives the agent and the machine.

Keeps: what is remembered is what was last answered to the operator; what another version wrote into the file
besides, or left out, costs nothing that this one knows.
"""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from agent.system.atomic_file import replace_file

FORMAT = 1  # of the files here; one without a number has it


class OfLaterVersion(ValueError):
    """A later version has written the file, in a format that this one can't read."""

    def __init__(self, written_in: object) -> None:
        super().__init__(f"a later kagemusha wrote it in format {written_in}, and this one reads {FORMAT}")


@dataclass(frozen=True)
class Settings:
    """Of one mirror."""

    paused: tuple[str, ...] = ()  # nodes that nothing is copied to
    resync_limit: int | None = None  # bytes a second, 0 for no limit; None: what the configuration says


class OperatorSettings:
    """What an operator asked of a mirror, in a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._others = dict[str, Any]()  # what a later version remembers besides
        self._later = ""  # not empty: why the file must stay as it is
        self.now = Settings()

    async def load(self, log: Callable[[str], None]) -> None:
        """Read them; a file that can't be understood counts as none, and that is said."""
        self.now, self._others, self._later = Settings(), {}, ""
        try:
            said = understood(await asyncio.to_thread(self._path.read_text))
            self.now, self._others = msgspec.convert(said, Settings), said
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.ValidationError) as error:
            log(f"what was paused is forgotten: {self._path}: {error}")
            self._later = str(error) if isinstance(error, OfLaterVersion) else ""

    async def pause(self, node: str, *, paused: bool) -> None:
        """Remember that nothing shall be copied to this node, or that it may be again; raises OSError."""
        others = {each for each in self.now.paused if each != node}
        await self._keep(replace(self.now, paused=tuple(sorted(others | {node} if paused else others))))

    async def limit(self, bytes_per_s: int | None) -> None:
        """Remember how much a resync may copy; raises OSError."""
        await self._keep(replace(self.now, resync_limit=bytes_per_s))

    async def _keep(self, settings: Settings) -> None:
        if self._later:
            remedy = "install that version again, or remove the file"
            raise OSError(errno.EBADMSG, f"{self._path} is left as it is: {self._later}; {remedy}")
        content = json.dumps(self._others | asdict(settings)).encode()
        await asyncio.to_thread(replace_file, self._path, content)
        self.now = settings


def understood(text: str) -> dict[str, Any]:
    """A file's object; raises ValueError, also OfLaterVersion."""
    said = json.loads(text)
    if not isinstance(said, dict):
        raise ValueError("it holds no object")  # noqa: TRY004 (of what was read, as json's own)
    if said.get("format", FORMAT) != FORMAT:
        raise OfLaterVersion(said["format"])
    return said
