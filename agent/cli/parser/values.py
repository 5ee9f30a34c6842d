"""The argparse `type` functions, which apply the parsers of `agent.config.toml.typed` to arguments."""

import os
import re
from argparse import ArgumentTypeError
from collections.abc import Callable
from pathlib import Path
lazy from ipaddress import IPv4Address, IPv6Address

lazy from agent.cli.ui.times import Moment, parse_moment
lazy from agent.config.toml.exports import parse_export_option
lazy from agent.config.toml.host_port import HostPort
lazy from agent.config.toml.spelling import fold, trim
lazy from agent.config.toml.typed import (
    normalize_path,
    normalize_url,
    parse_address,
    parse_backup_interval,
    parse_copy_region,
    parse_duration_ms,
    parse_endpoint,
    parse_identifier,
    parse_integer,
    parse_name,
    parse_port,
    parse_rate,
    parse_recipient,
    parse_region,
    parse_virtual_address,
    parse_vpc,
)


class Default(int):
    """An integer that marks an option's default value, as opposed to a value that the user specified.

    A subcommand can thus raise a default limit when another option, such as `--since`, is given.
    """


def moment(text: str) -> Moment:
    """Parse a point in time, given as an age such as `2h`, a time of day, a date, or a date and time."""
    return parse_moment(text)


def _convert[T](parse: Callable[..., T], text: str, *arguments: object) -> T:
    """Call a parser, and raise its error as the only kind whose message argparse prints."""
    try:
        return parse(text, *arguments)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None


def folded(text: str) -> str:
    """Remove the spaces around an ID or a name that is validated later, and convert it to ASCII."""
    return fold(text)


def identifier(text: str, pattern: str, noun: str, expected: str) -> str:
    """Parse an ID that must match `pattern`. `expected` describes such an ID."""
    return _convert(parse_identifier, text, pattern, noun, expected)


def month(text: str) -> str:
    """Validate a month in the format YYYY-MM, in the years 2000 to 2099."""
    return identifier(text, r"20[0-9]{2}-(0[1-9]|1[0-2])", "month", "YYYY-MM, such as 2026-12")


def count(text: str) -> int:
    """Parse a count from 1 to 1000, which is the most entries that one API request returns."""
    return _convert(parse_integer, text, 1, 1_000, "count")


def initialization_rate(text: str) -> int:
    """Parse the rate in MiB/s at which EBS loads a volume from a snapshot."""
    return _convert(parse_integer, text, 100, 300, "rate in MiB/s")


def task_number(text: str) -> int:
    """Parse the four-digit number of a task that is waiting for approval."""
    return int(identifier(text, r"[0-9]{4}", "task number", "4 digits"))


def _trim_path(text: str) -> str:
    """Remove pasted spaces from around a path, unless a file really has this name."""
    return text if os.path.lexists(text) else trim(text) or text


def absolute_path(text: str) -> str:
    """Parse a path that means the same on every node."""
    return _convert(normalize_path, _trim_path(text))


def directory(text: str) -> Path:
    """Parse the absolute or relative path of a directory on this host."""
    return Path(_trim_path(text))


def disks(text: str) -> str:
    """Remove pasted spaces from `DISK` or `NODE=DISK,NODE=DISK`."""
    items = (item.split("=", 1) for item in text.split(","))
    return ",".join("=".join(map(_trim_path, item)) for item in items)


def url(text: str) -> str:
    """Normalize the spelling of a URL that is validated later."""
    return _convert(normalize_url, text)


def exports(text: str) -> list[tuple[Path, str]]:
    """Parse `DIRECTORY=NETWORK,NETWORK(OPTIONS)` into pairs of a directory and an NFS client."""
    return [(Path(path), client) for path, client in _convert(parse_export_option, text)]


def host_port(text: str) -> HostPort:
    """Parse a network address in the format HOST:PORT."""
    return _convert(parse_endpoint, text)


def node_override(text: str) -> tuple[str, str]:
    """Parse `TAG.KEY=TEXT`, a per-node override of a resource or fencing parameter, into (TAG.KEY, TEXT)."""
    setting, _, value = text.partition("=")
    name, _, key = setting.rpartition(".")
    if not (name and key and value):
        raise ArgumentTypeError(
            f'invalid setting "{text}": expected TAG.KEY=TEXT, such as mirror-data.disk=/dev/sdf'
        )
    return setting, value


def path_address(text: str) -> tuple[str, str]:
    """Parse `PATH=ADDRESS` into the name of a comm path and a normalized IP address."""
    path, _, rest = folded(text).partition("=")
    try:
        return path.strip(), str(address(rest))
    except ArgumentTypeError:
        raise ArgumentTypeError(
            f'invalid comm path address "{text}": expected PATH=ADDRESS, such as eni-0=10.0.1.12'
        ) from None


def address(text: str) -> IPv4Address | IPv6Address:
    """Parse the IP address of one host."""
    return _convert(parse_address, text)


def virtual_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address that can move between hosts."""
    return _convert(parse_virtual_address, text)


def addresses(text: str) -> list[IPv4Address | IPv6Address]:
    """Parse a comma-separated list of IP addresses."""
    return [address(part) for part in folded(text).split(",")]


def identifiers(text: str) -> list[str]:
    """Parse a comma-separated list of IDs that are validated later."""
    return [part.strip() for part in folded(text).split(",")]


def cluster_name(text: str) -> str:
    """Validate the name of a cluster."""
    return _convert(parse_name, text, "cluster name")


def hierarchy_name(text: str) -> str:
    """Validate the name of a hierarchy, which also becomes part of a mount point and of a file name."""
    return _convert(parse_name, text)


def email_address(text: str) -> str:
    """Validate an email address."""
    return _convert(parse_recipient, text)


def aws_tag(text: str) -> tuple[str, str]:
    """Parse `KEY=VALUE` into a tag that every AWS service accepts."""
    match = re.fullmatch(r"([\w .:/+@-]{1,128})=([\w .:/=+@-]{0,256})", text)
    if not match:
        raise ArgumentTypeError(
            f'invalid tag "{text}": expected KEY=VALUE, with at most 128 and 256 letters, digits, spaces '
            "or _.:/=+-@"
        )
    if text.lower().startswith(("aws:", "kagemusha:")):
        raise ArgumentTypeError(f'invalid tag "{text}": the prefixes aws: and kagemusha: are reserved')
    return match[1], match[2]


def named_address(text: str) -> tuple[str, IPv4Address | IPv6Address]:
    """Parse `[NAME=]ADDRESS` into a node name, which is "" if it is omitted, and an IP address."""
    name, _, rest = folded(text).rpartition("=")
    return name.strip(), address(rest)


def port(text: str) -> int:
    """Parse a TCP or UDP port number."""
    return _convert(parse_port, text)


def account(text: str) -> str:
    """Validate a 12-digit AWS account ID."""
    return identifier(text, r"[0-9]{12}", "AWS account ID", "12 digits")


def vpc(text: str) -> str:
    """Validate a VPC ID."""
    return _convert(parse_vpc, text)


def region(text: str) -> str:
    """Validate an AWS region name. Also accept `*`, the wildcard that IAM policies use for any region."""
    return "*" if folded(text) == "*" else _convert(parse_region, text)


def copy_region(text: str) -> str:
    """Validate the name of the region for the copies of backups. The subcommand compares it with its own."""
    return _convert(parse_copy_region, text, None)


def duration_ms(text: str) -> int:
    """Parse a duration such as `5min` or `7d` into milliseconds."""
    return _convert(parse_duration_ms, text)


def backup_interval(text: str) -> int:
    """Parse the interval between backups into milliseconds."""
    return _convert(parse_backup_interval, text)


def rate(text: str) -> int:
    """Parse a data rate such as `50MB` into bytes per second."""
    return _convert(parse_rate, text)
