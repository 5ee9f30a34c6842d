"""Who this machine is to AWS, from the instance metadata service, version 2 only.

Source: the EC2 user guide, "Instance metadata categories".
"""

from __future__ import annotations

import http.client
import json
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TypeVar
from urllib.parse import urlsplit

import psutil

from agent.aws.errors import TOO_MANY_REQUESTS, AwsError, AwsFault

T = TypeVar("T")

ENDPOINT_VARIABLE = "AWS_EC2_METADATA_SERVICE_ENDPOINT"  # botocore honours the same one
MODE_VARIABLE = f"{ENDPOINT_VARIABLE}_MODE"  # and this one: "IPv6" on an instance without IPv4
DEFAULT_ENDPOINT, IPV6_ENDPOINT = "http://169.254.169.254", "http://[fd00:ec2::254]"
OPERATION = "instance metadata"
TOKEN_LIFE_S = 60
MISSING = "404"  # the code of a page that isn't there
LONGEST_PAGE = 65_536  # bytes
UNREACHABLE_STEP = "enable the metadata service (IMDSv2) of this EC2 instance"
DEVICE_STEP = "correct `device` for this node"


@dataclass(frozen=True, kw_only=True)
class Machine:
    """This instance's identity."""

    instance_id: str
    region: str
    availability_zone: str
    interfaces: Mapping[str, str]  # MAC address in lower case -> ENI id
    new: frozenset[str] = frozenset()  # MAC addresses that came so lately that IMDS may not know them yet

    def interface(self, device: str) -> str:
        """The ENI id behind a device such as "eth0".

        Raises AwsError: NOT_FOUND when there is no such device, or when it isn't an ENI.
        """
        mac = _macs().get(device)
        if mac is None:
            raise AwsError(
                AwsFault.NOT_FOUND,
                OPERATION,
                "NoSuchDevice",
                text=f"there is no device {device}",
                step=DEVICE_STEP,
            )
        try:
            return self.interfaces[mac]
        except KeyError:
            if mac in self.new:
                text = f"{device} ({mac}) was just attached, and isn't listed yet"
                raise AwsError(AwsFault.SERVER, OPERATION, "NotYetListed", text=text) from None
            text = f"{device} ({mac}) isn't an ENI that is attached to {self.instance_id}"
            raise AwsError(
                AwsFault.NOT_FOUND, OPERATION, "NoSuchInterface", text=text, step=DEVICE_STEP
            ) from None


def links() -> frozenset[str]:
    """The MAC addresses of this machine's devices now; costs a fraction of a millisecond. Raises AwsError."""
    return frozenset(_macs().values())


def _macs() -> dict[str, str]:
    # The kernel of this network namespace is asked; /sys may show another one's devices.
    try:
        found = psutil.net_if_addrs()
    except OSError as error:  # for want of descriptors, say
        text = f"this machine's devices can't be listed: {error}"
        raise AwsError(AwsFault.SERVER, OPERATION, type(error).__name__, text=text) from error
    return {
        device: address.address.lower()
        for device, addresses in found.items()
        for address in addresses
        if address.family == psutil.AF_LINK
    }


def read_machine(timeout_s: float) -> Machine:
    """Ask IMDSv2; blocks for up to `timeout_s` at each of a few requests. Raises AwsError."""
    return _connected(timeout_s, _read)


def read_account(timeout_s: float) -> tuple[str, str]:
    """The account's number and the region of this instance; otherwise as `read_machine`."""
    return _connected(timeout_s, _read_account)


def read_pages(names: Iterable[str], timeout_s: float) -> dict[str, str]:
    """Pages about this instance, by name, but for those that aren't there; otherwise as `read_machine`."""

    def read(connection: http.client.HTTPConnection) -> dict[str, str]:
        token, pages = _token(connection), dict[str, str]()
        for name in names:
            try:
                pages[name] = _ask(connection, "GET", f"/latest/meta-data/{name}", token)
            except AwsError as error:
                if error.code != MISSING:
                    raise
        return pages

    return _connected(timeout_s, read)


def answers(timeout_s: float) -> bool:
    """Whether this thread can connect to it; nothing is asked. Blocks for that time at most."""
    try:
        endpoint = urlsplit(_url())
        socket.create_connection((endpoint.hostname or "", endpoint.port or 80), timeout_s).close()
    except (OSError, ValueError):
        return False
    return True


def require_no_role(timeout_s: float) -> None:
    """Return if this instance certainly has no role; otherwise as `read_machine`."""
    _connected(timeout_s, _require_no_role)


def _require_no_role(connection: http.client.HTTPConnection) -> None:
    try:
        role = _ask(connection, "GET", "/latest/meta-data/iam/security-credentials/", _token(connection))
    except AwsError as error:
        if error.code != MISSING:
            raise
        return
    text = f"there are no credentials of the role {role} yet"
    raise AwsError(AwsFault.SERVER, OPERATION, "NoCredentials", text=text)


def _connected(timeout_s: float, read: Callable[[http.client.HTTPConnection], T]) -> T:
    url = _url()
    connection = http.client.HTTPConnection("", timeout=timeout_s)
    try:
        endpoint = urlsplit(url)
        connection.host, connection.port = endpoint.hostname or "", endpoint.port or 80
        return read(connection)
    except (OSError, ValueError, http.client.HTTPException) as error:  # ValueError: of a wrong endpoint
        code, text = type(error).__name__, f"{url} doesn't answer: {error}"
        raise AwsError(AwsFault.NETWORK, OPERATION, code, text=text, step=UNREACHABLE_STEP) from error
    finally:
        connection.close()


def _url() -> str:
    by_ipv6 = os.environ.get(MODE_VARIABLE, "").lower() == "ipv6"
    return os.environ.get(ENDPOINT_VARIABLE) or (IPV6_ENDPOINT if by_ipv6 else DEFAULT_ENDPOINT)


def _read_account(connection: http.client.HTTPConnection) -> tuple[str, str]:
    text = _ask(connection, "GET", "/latest/dynamic/instance-identity/document", _token(connection))
    try:
        document = json.loads(text)
        return str(document["accountId"]), str(document["region"])
    except (ValueError, TypeError, KeyError) as error:
        what = "the instance identity document can't be read"
        raise AwsError(AwsFault.SERVER, OPERATION, "Unreadable", text=what, step=UNREACHABLE_STEP) from error


def _token(connection: http.client.HTTPConnection) -> dict[str, str]:
    life = {"X-aws-ec2-metadata-token-ttl-seconds": str(TOKEN_LIFE_S)}
    return {"X-aws-ec2-metadata-token": _ask(connection, "PUT", "/latest/api/token", life)}


def _read(connection: http.client.HTTPConnection) -> Machine:
    token = _token(connection)

    def page(name: str) -> str:
        return _ask(connection, "GET", f"/latest/meta-data/{name}", token)

    def interfaces() -> Iterator[tuple[str, str]]:
        for line in page("network/interfaces/macs/").splitlines():
            mac = line.strip("/")
            try:
                yield mac.lower(), page(f"network/interfaces/macs/{mac}/interface-id")
            except AwsError as error:  # one that has left is listed for minutes, with nothing below it
                if error.code != MISSING:
                    raise

    return Machine(
        instance_id=page("instance-id"),
        region=page("placement/region"),
        availability_zone=page("placement/availability-zone"),
        interfaces=dict(interfaces()),
    )


def _ask(connection: http.client.HTTPConnection, method: str, path: str, headers: Mapping[str, str]) -> str:
    connection.request(method, path, headers=dict(headers))
    reply = connection.getresponse()
    body = reply.read(LONGEST_PAGE).decode("latin1").strip()
    if reply.status == 200 and body:
        return body
    unsure = reply.status >= 500 or reply.status == 200  # an empty page is no answer either
    kind = AwsFault.SERVER if unsure else AwsFault.REFUSED
    text = f"{method} {path} was answered with {reply.status}{'' if body else ' and nothing more'}"
    if reply.status == TOO_MANY_REQUESTS:  # of all processes of this machine together
        raise AwsError(AwsFault.THROTTLED, OPERATION, str(reply.status), text=text)
    raise AwsError(kind, OPERATION, str(reply.status), text=text, step=UNREACHABLE_STEP)
