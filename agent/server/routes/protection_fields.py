"""Normalizes the entries of the form for `kage protect`, and names each malformed one."""

from collections.abc import Callable
from typing import Any

import msgspec

from agent.api.reports.run_record import Failure, Line
from agent.api.requests.hosts import Protect
from agent.config.toml import typed
from agent.config.toml.durations import format_duration
from agent.config.toml.exports import normalize_export_option
from agent.config.toml.spelling import InvalidValueError, trim
from agent.decoding import convert

_PARSERS: dict[str, Callable[[str], str]] = {
    "units": trim,
    "name": typed.parse_name,
    "data": trim,
    "disks": trim,
    "vip": lambda text: str(typed.parse_virtual_address(text)),
    "check": typed.normalize_url,
    "accept": typed.parse_path,
    "export": normalize_export_option,
    "mirror_path": typed.parse_name,
    "backup_every": lambda text: format_duration(typed.parse_backup_interval(text)),
    "copy_backups_to": typed.parse_region,
}


def parse_entries(command: dict[str, Any]) -> tuple[dict[str, Any], list[Failure]]:
    """Return the normalized entries of a `Protect` command, and a failure for each malformed one."""
    entries = dict[str, Any]()
    mistakes = list[Failure]()

    def parse(name: str, value: object, field: str) -> Any:
        try:
            value = _apply(_PARSERS.get(name, str), value)
            convert({"units": ["any"], name: value}, Protect)
        except (InvalidValueError, msgspec.ValidationError) as error:
            mistakes.append(Failure(cause=Line(text=str(error)), field=field, is_malformed=True))
        return value

    for name, value in command.items():
        if name == "disks" and isinstance(value, dict):
            entries[name] = {}
            for node, disk in value.items():
                entries[name] |= parse(name, {node: disk}, f"disks.{node}")
        else:
            entries[name] = parse(name, value, name)
    return entries, mistakes


def _apply(parser: Callable[[str], str], value: object) -> object:
    if isinstance(value, list):
        return [parser(item) if isinstance(item, str) else item for item in value]
    if isinstance(value, dict):
        return {key: parser(item) if isinstance(item, str) else item for key, item in value.items()}
    return parser(value) if isinstance(value, str) else value
