"""Parsers for the values that a user types into an option, a form or a query parameter.

Each parser normalizes its text (`spelling`), and then applies the grammar of the configuration file, which
takes its patterns and bounds from this module. Every parser raises InvalidValueError.

Invariants:
- The examples in an error are valid for the parser that raises it.
- Names and paths are never folded if they may contain other characters than ASCII.
"""

import re
from ipaddress import IPv4Address, IPv6Address, ip_address

from agent.config.toml import durations, host_port
from agent.config.toml.spelling import InvalidValueError, TextRule, fold, trim
from agent.system.text import is_nameable

MIN_PORT, MAX_PORT = 1, 65_535
MIN_BACKUP_INTERVAL_MS, MAX_BACKUP_INTERVAL_MS = 900_000, 31 * durations.DAY_MS
CLOCK_PATTERN = r"([01]?[0-9]|2[0-3]):([0-5][0-9])"  # The hour and the minute of a time of day.
NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}\Z"
REGION_PATTERN = r"^[a-z]{2,4}(-[a-z]+)+-[0-9]{1,2}\Z"
VPC_PATTERN = r"^vpc-[0-9a-f]{8,17}\Z"

_MAX_DIGITS = 20
_RECIPIENT_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9.'+=_-]{0,63}@(?!-)[A-Za-z0-9-]{1,63}(\.[A-Za-z0-9-]{1,63})+"
_RATE_PATTERN = r"([0-9]{1,12}(?:\.[0-9]{1,3})?) ?([kmgt]i?|)b?(?:/s)?"
_RATE_PREFIXES = ("", "k", "m", "g", "t")


def parse_integer(text: str, minimum: int, maximum: int, noun: str = "number") -> int:
    """Parse a decimal integer without a sign, from `minimum` to `maximum`."""
    digits = fold(text)
    if re.fullmatch(rf"[0-9]{{1,{_MAX_DIGITS}}}", digits) and minimum <= int(digits) <= maximum:
        return int(digits)
    raise InvalidValueError(noun, text, f"expected a number from {minimum} to {maximum}")


def parse_port(text: str) -> int:
    """Parse a TCP or UDP port number."""
    return parse_integer(text, MIN_PORT, MAX_PORT, "port")


def parse_duration_ms(text: str, minimum: int = 0, maximum: int | None = None, noun: str = "duration") -> int:
    """Parse a duration such as `5min` or `7d` into milliseconds, from `minimum` to `maximum`."""
    try:
        ms = durations.parse_duration(fold(text))
    except ValueError:
        ms = None
    if ms is not None and minimum <= ms and (maximum is None or ms <= maximum):
        return ms
    expected = "a number with the unit ms, s, min, h or d"
    if maximum is not None:
        expected += f", from {durations.describe_duration(minimum)} to {durations.describe_duration(maximum)}"
    examples = " or ".join(durations.find_examples(minimum, maximum))
    raise InvalidValueError(noun, text, f"expected {expected}, such as {examples}")


def parse_backup_interval(text: str) -> int:
    """Parse the interval between backups into milliseconds."""
    return parse_duration_ms(text, MIN_BACKUP_INTERVAL_MS, MAX_BACKUP_INTERVAL_MS, "interval")


def parse_rate(text: str) -> int:
    """Parse a rate such as "50MB", "1.5 GiB/s" or "0" into bytes per second."""
    match = re.fullmatch(_RATE_PATTERN, fold(text), re.IGNORECASE | re.ASCII)
    if match is None:
        raise InvalidValueError("rate", text, "expected bytes per second, such as 50MB, 1.5GiB or 0")
    unit = match[2].lower()
    base = 1_024 if unit.endswith("i") else 1_000
    unit_bytes: int = base ** _RATE_PREFIXES.index(unit[:1])
    return round(float(match[1]) * unit_bytes)


def parse_address(text: str) -> IPv4Address | IPv6Address:
    """Parse the IP address of one host."""
    address = _find_host_address(text)
    if address is None:
        raise InvalidValueError("address", text, "expected the IP address of a host, such as 10.0.6.4")
    return address


def parse_virtual_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address that can move between hosts."""
    address = _find_host_address(text)
    if address is None or "%" in str(address) or address.is_loopback or str(address) == "255.255.255.255":
        raise InvalidValueError(
            "virtual address",
            text,
            "expected an address that other hosts can reach, without a prefix length or a scope, such as "
            "10.1.0.10",
        )
    return address


def _find_host_address(text: str) -> IPv4Address | IPv6Address | None:
    folded = fold(text)
    if not re.fullmatch(r"[\w.:%-]+", folded):  # Python accepts any text as the scope of an address.
        return None
    try:
        address = ip_address(folded)
    except ValueError:
        return None
    return None if address.is_unspecified or address.is_multicast else address


def parse_endpoint(text: str) -> host_port.HostPort:
    """Parse an endpoint in the format HOST:PORT."""
    try:
        return host_port.parse_host_port(fold(text))
    except ValueError:
        raise InvalidValueError("address", text, "expected HOST:PORT, such as 10.1.0.10:80") from None


def normalize_url(text: str) -> str:
    """Fold the scheme, the host and the port of a URL, and leave its path and its query as they are."""
    match = re.fullmatch(r"((?:[^/\uff0f]*[/\uff0f]){2}[^/\uff0f?]*[/\uff0f]?)(.*)", trim(text), re.DOTALL)
    return fold(match[1]) + match[2] if match else trim(text)


def parse_identifier(text: str, pattern: str, noun: str, expected: str) -> str:
    """Return the folded text if it matches `pattern`. `expected` describes such a text, with an example."""
    folded = fold(text)
    if not re.fullmatch(pattern, folded, re.ASCII):
        raise InvalidValueError(noun, text, f"expected {expected}")
    return folded


def parse_name(text: str, noun: str = "name") -> str:
    """Parse the name of a cluster, a hierarchy, a resource or a comm path."""
    expected = 'at most 63 letters, digits, "-", "_" or ".", starting with a letter or digit'
    return parse_identifier(text, NAME_PATTERN, noun, expected)


def parse_region(text: str) -> str:
    """Parse the name of an AWS region."""
    return parse_identifier(text, REGION_PATTERN, "AWS region", "a name such as ap-northeast-1")


def parse_copy_region(text: str, own_region: str | None) -> str:
    """Parse the region for the copies of backups. `own_region` is the cluster's, or None if it is unknown."""
    example = "ap-northeast-1" if own_region == "ap-northeast-3" else "ap-northeast-3"
    region = parse_identifier(text, REGION_PATTERN, "AWS region", f"a name such as {example}")
    if region == own_region:
        reason = f"the cluster itself is in this region. Name another one, such as {example}"
        raise InvalidValueError("region for copies", text, reason)
    return region


def parse_vpc(text: str) -> str:
    """Parse the ID of a VPC."""
    return parse_identifier(text, VPC_PATTERN, "VPC ID", "an ID such as vpc-0123456789abcdef0")


def parse_recipient(text: str) -> str:
    """Parse an email address that `kage aws setup` can subscribe to an SNS topic."""
    return parse_identifier(text, _RECIPIENT_PATTERN, "email address", "one such as ops@example.com")


def parse_path(text: str) -> str:
    """Parse a path that means the same on every node, and remove its redundant separators."""
    return normalize_path(trim(text))


def normalize_path(path: str) -> str:
    """Remove the redundant separators from an absolute path, whose white space is significant."""
    parts = [part for part in path.split("/") if part not in {"", "."}]
    if not (path.startswith("/") and path.strip("/") and is_nameable(path)) or ".." in parts:
        raise InvalidValueError("path", path, "expected an absolute path such as /etc/app.conf")
    return "/" + "/".join(parts)


def _check_device(name: str) -> None:
    if re.search(r"[\s/]", name):  # The kernel refuses these characters in the name of a device.
        raise InvalidValueError("network device", name, "expected a name without spaces or /, such as eth0")


DEVICE = TextRule(fold, _check_device)
FOLDED = TextRule(fold)
RECIPIENT = TextRule(fold, parse_recipient)
VIRTUAL_ADDRESS = TextRule(fold, parse_virtual_address)
