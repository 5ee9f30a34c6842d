"""Persistent storage of the operator's overrides for a mirror: paused targets and the resync rate limit.

The settings survive a restart of the agent and a reboot of the host.

Invariants:
- A change is on disk before it is confirmed to the operator.
- Fields that another version added to the file are preserved, and missing fields get their defaults.
"""

import asyncio
import errno
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from agent.decoding import convert
from agent.system.files.atomic_file import replace_file

FORMAT = 1  # the format version of the mirror's state files, and the default for a file without one


class NewerFormatError(ValueError):
    """A state file was written by a newer version, in a format that this version cannot read."""

    def __init__(self, file_format: object) -> None:
        super().__init__(
            f"a newer version of kagemusha wrote the file in format {file_format}, but this version reads "
            f"only format {FORMAT}"
        )


@dataclass(frozen=True)
class Settings:
    """The operator's overrides for one mirror. The field names are the keys of the JSON state file."""

    paused: tuple[str, ...] = ()  # the targets to which replication is paused
    resync_limit: int | None = None  # bytes per second; 0 means no limit, and None means the configured limit


class OperatorSettings:
    """The state file that stores the settings of `kage mirror pause` and `throttle` for one mirror."""

    def __init__(self, path: Path) -> None:
        self._path, self._lock = path, asyncio.Lock()  # Subcommands run concurrently.
        self._loaded_fields = dict[
            str, Any
        ]()  # the loaded JSON object, which may have fields of a newer version
        self._format_error = ""  # If not empty, the file has a newer format and must not be overwritten.
        self.current = Settings()

    async def load(self, log: Callable[[str], None]) -> None:
        """Load the settings from the file. If it is unreadable or invalid, log that and use the defaults."""
        self.current, self._loaded_fields, self._format_error = Settings(), {}, ""
        try:
            fields = parse_state_file(await asyncio.to_thread(self._path.read_text))
            self.current, self._loaded_fields = convert(fields, Settings), fields
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.ValidationError) as error:
            log(f"cannot load {self._path}, so the saved pause and throttle settings are ignored: {error}")
            self._format_error = str(error) if isinstance(error, NewerFormatError) else ""

    async def pause(self, node: str, *, paused: bool) -> None:
        """Save whether replication to `node` is paused. Raises OSError."""
        async with self._lock:
            nodes = {*self.current.paused, node} if paused else {*self.current.paused} - {node}
            await self._save(replace(self.current, paused=tuple(sorted(nodes))))

    async def limit(self, bytes_per_s: int | None) -> None:
        """Save the resync rate limit: 0 for no limit, or None for the configured limit. Raises OSError."""
        async with self._lock:
            await self._save(replace(self.current, resync_limit=bytes_per_s))

    async def _save(self, settings: Settings) -> None:
        if self._format_error:
            remedy = "reinstall the newer version that wrote the settings file, or remove the file"
            raise OSError(errno.EBADMSG, f"cannot update {self._path}: {self._format_error}; {remedy}")
        content = json.dumps(self._loaded_fields | asdict(settings)).encode()
        await asyncio.to_thread(replace_file, self._path, content)
        self.current = settings


def parse_state_file(text: str) -> dict[str, Any]:
    """Parse the text of a mirror's JSON state file, and check its format version.

    Raise ValueError if the text is not a JSON object, or its subclass NewerFormatError if the format differs.
    """
    fields = json.loads(text)
    if not isinstance(fields, dict):
        raise ValueError("the file does not contain a JSON object")  # noqa: TRY004 (a parse error, as in json)
    if fields.get("format", FORMAT) != FORMAT:
        raise NewerFormatError(fields["format"])
    return fields
