"""What options' values are read as."""

# ruff: noqa: PLC0415 (what only some verbs need is imported when it is needed: `kage` starts fast)

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.cli.ui.times import Moment
    from agent.config.toml.host_port import HostPort


class Default(int):
    """A number that nobody gave: another option may call for more."""


def moment(text: str) -> Moment:
    """A time in the past."""
    from agent.cli.ui.times import parse_moment

    return parse_moment(text)


def month(text: str) -> str:
    """Of this century."""
    if re.fullmatch(r"20[0-9]{2}-(0[1-9]|1[0-2])", text):
        return text
    raise ArgumentTypeError(f'"{text}" is not a month such as 2026-12')


def count(text: str) -> int:
    """As many as one request returns."""
    if text.isascii() and text.isdigit() and len(text) <= 4 and 1 <= int(text) <= 1_000:
        return int(text)
    raise ArgumentTypeError(f'"{text}" is not a number from 1 to 1000')


def task_number(text: str) -> int:
    """Of four digits."""
    if text.isascii() and text.isdigit() and len(text) == 4:
        return int(text)
    raise ArgumentTypeError(f'"{text}" is not the number of a task: those have 4 digits')


def host_port(text: str) -> HostPort:
    """Where something listens."""
    from agent.config.toml.host_port import parse_host_port

    try:
        return parse_host_port(text)
    except ValueError:
        raise ArgumentTypeError(f'"{text}" is not a host and a port such as 10.1.0.10:80') from None


def own_setting(text: str) -> tuple[str, str]:
    """A key of a resource or a fencing level, and its value for one node."""
    setting, _, value = text.partition("=")
    name, _, key = setting.rpartition(".")
    if not (name and key and value):
        raise ArgumentTypeError(f'"{text}" is not a tag, a key and a value such as mirror-data.disk=/dev/sdf')
    return setting, value


def path_address(text: str) -> tuple[str, str]:
    """A comm path and an address on it."""
    from ipaddress import ip_address

    path, _, address = text.partition("=")
    try:
        return path, str(ip_address(address.strip()))
    except ValueError:
        raise ArgumentTypeError(
            f'"{text}" is not a comm path and an address such as eni-0=10.0.1.12'
        ) from None


def account(text: str) -> str:
    """Of AWS."""
    if text.isascii() and text.isdigit() and len(text) == 12:
        return text
    raise ArgumentTypeError(f'"{text}" is not an account: those are 12 digits')


def region(text: str) -> str:
    """Of AWS; `*` is any, as the policy has it where nobody knows."""
    import msgspec

    from agent.config.tables import Region

    if text == "*":
        return text
    try:
        return msgspec.convert(text, Region)
    except msgspec.ValidationError:
        raise ArgumentTypeError(f'"{text}" is not a region\'s name, such as ap-northeast-1') from None


def duration_ms(text: str) -> int:
    """As in the configuration."""
    from agent.config.toml.durations import parse_duration

    try:
        return parse_duration(text)
    except ValueError:
        raise ArgumentTypeError(f'"{text}" is not a duration such as 500ms, 60s or 5min') from None


def long_duration_ms(text: str) -> int:
    """The same, or in days."""
    days = re.fullmatch(r"([0-9]{1,5})d", text)
    return int(days[1]) * 86_400_000 if days else duration_ms(text)


def rate(text: str) -> int:
    """Bytes per second."""
    from agent.cli.ui.units import parse_rate

    try:
        return parse_rate(text)
    except ValueError as exc:
        raise ArgumentTypeError(str(exc)) from None
