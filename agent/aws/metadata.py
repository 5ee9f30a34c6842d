"""A client for the EC2 instance metadata service (IMDSv2 only) that reads the identity of this instance.

Source: the EC2 user guide, "Instance metadata categories".
"""

import http.client
import json
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

import psutil

from agent.aws.errors import TOO_MANY_REQUESTS, AwsError, AwsFault

ENDPOINT_VARIABLE = "AWS_EC2_METADATA_SERVICE_ENDPOINT"  # botocore also honours this variable.
MODE_VARIABLE = f"{ENDPOINT_VARIABLE}_MODE"  # "IPv6" on an instance without IPv4; botocore honours it too.
DISABLED_VARIABLE = "AWS_EC2_METADATA_DISABLED"
DEFAULT_ENDPOINT, IPV6_ENDPOINT = "http://169.254.169.254", "http://[fd00:ec2::254]"
OPERATION = "instance metadata"
TOKEN_TTL_S = 60
NOT_FOUND_CODE = "404"  # the `AwsError.code` for a metadata path that does not exist
MAX_RESPONSE_BYTES = 65_536
UNREACHABLE_HINT = "enable the metadata service (IMDSv2) of this EC2 instance"
DISABLED_REASON = f"{DISABLED_VARIABLE}=true forbids requests to the instance metadata service"
DISABLED_HINT = (
    f"unset {DISABLED_VARIABLE}; for the agent, remove it from /etc/kagemusha/environment or the systemd "
    "unit, and restart the agent"
)
DEVICE_HINT = "correct `device` for this node"


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The identity of this EC2 instance and its network interfaces (ENIs), as reported by IMDS."""

    instance_id: str
    region: str
    availability_zone: str
    interfaces: Mapping[str, str]  # lower-case MAC address -> ENI ID
    # MAC addresses that appeared so recently that IMDS may not list them yet
    new: frozenset[str] = frozenset()

    def interface(self, device: str) -> str:
        """Return the ID of the ENI that backs a network device such as "eth0".

        Raise an AwsError of kind NOT_FOUND if the device does not exist or is not an ENI, and of kind SERVER
        if the device was attached so recently that IMDS may not list it yet.
        """
        mac = _macs().get(device)
        if mac is None:
            raise AwsError(
                AwsFault.NOT_FOUND,
                OPERATION,
                "NoSuchDevice",
                text=f"the network device {device} does not exist",
                step=DEVICE_HINT,
            )
        try:
            return self.interfaces[mac]
        except KeyError:
            if mac in self.new:
                text = f"{device} ({mac}) was just attached and is not listed in the instance metadata yet"
                raise AwsError(AwsFault.SERVER, OPERATION, "NotYetListed", text=text) from None
            text = f"{device} ({mac}) is not an ENI attached to {self.instance_id}"
            raise AwsError(
                AwsFault.NOT_FOUND, OPERATION, "NoSuchInterface", text=text, step=DEVICE_HINT
            ) from None


def local_mac_addresses() -> frozenset[str]:
    """Return the current MAC addresses of this host's network devices, or raise AwsError.

    The call takes a fraction of a millisecond.
    """
    return frozenset(_macs().values())


def _macs() -> dict[str, str]:
    # Query the kernel for this network namespace, because /sys may show the devices of another namespace.
    try:
        addresses_by_device = psutil.net_if_addrs()
    except OSError as error:  # For example, the process has run out of file descriptors.
        text = f"cannot list this host's network devices: {error}"
        raise AwsError(AwsFault.SERVER, OPERATION, type(error).__name__, text=text) from error
    return {
        device: address.address.lower()
        for device, addresses in addresses_by_device.items()
        for address in addresses
        if address.family == psutil.AF_LINK
    }


def read_machine(timeout_s: float) -> Machine:
    """Read the identity of this instance from IMDSv2, or raise AwsError.

    The function makes a few requests and blocks for up to `timeout_s` on each.
    """
    return _with_connection(timeout_s, _read_machine)


def read_account(timeout_s: float) -> tuple[str, str]:
    """Read the AWS account ID and the region of this instance from IMDSv2, or raise AwsError.

    The function blocks for up to `timeout_s` on each request.
    """
    return _with_connection(timeout_s, _read_account)


def read_metadata(names: Iterable[str], timeout_s: float) -> dict[str, str]:
    """Read the given paths below /latest/meta-data from IMDSv2, and return their contents by path.

    Paths that do not exist are omitted. Block for up to `timeout_s` on each request, and raise AwsError on
    failure.
    """

    def read(connection: http.client.HTTPConnection) -> dict[str, str]:
        token, contents = _token_header(connection), dict[str, str]()
        for name in names:
            try:
                contents[name] = _request(connection, "GET", f"/latest/meta-data/{name}", token)
            except AwsError as error:
                if error.code != NOT_FOUND_CODE:
                    raise
        return contents

    return _with_connection(timeout_s, read)


def is_imds_disabled() -> bool:
    """Return whether the environment forbids requests to IMDS, by the same rule as the AWS SDKs."""
    return os.environ.get(DISABLED_VARIABLE, "").lower() == "true"


def is_imds_reachable(timeout_s: float) -> bool:
    """Return whether the calling thread can open a TCP connection to IMDS within `timeout_s`.

    The function blocks and sends no request.
    """
    try:
        endpoint = urlsplit(_url())
        socket.create_connection((endpoint.hostname or "", endpoint.port or 80), timeout_s).close()
    except AwsError, OSError, ValueError:
        return False
    return True


def require_no_role(timeout_s: float) -> None:
    """Confirm with IMDSv2 that this instance has no IAM role. Raise AwsError if it has one or if IMDS fails.

    The function blocks for up to `timeout_s` on each request.
    """
    _with_connection(timeout_s, _require_no_role)


def _require_no_role(connection: http.client.HTTPConnection) -> None:
    try:
        role = _request(
            connection, "GET", "/latest/meta-data/iam/security-credentials/", _token_header(connection)
        )
    except AwsError as error:
        if error.code != NOT_FOUND_CODE:
            raise
        return
    text = f"the credentials of the role {role} are not available yet"
    raise AwsError(AwsFault.SERVER, OPERATION, "NoCredentials", text=text)


def _with_connection[T](timeout_s: float, read: Callable[[http.client.HTTPConnection], T]) -> T:
    url = _url()
    connection = http.client.HTTPConnection("", timeout=timeout_s)
    try:
        endpoint = urlsplit(url)
        connection.host, connection.port = endpoint.hostname or "", endpoint.port or 80
        return read(connection)
    except (OSError, ValueError, http.client.HTTPException) as error:  # ValueError: a malformed endpoint URL
        code, text = type(error).__name__, f"no response from {url}: {error}"
        raise AwsError(AwsFault.NETWORK, OPERATION, code, text=text, step=UNREACHABLE_HINT) from error
    finally:
        connection.close()


def _url() -> str:
    """Return the endpoint of IMDS, or raise AwsError if IMDS is disabled.

    The error is inconclusive, like an outage of IMDS, so that it never stops or moves a running service.
    """
    if is_imds_disabled():
        raise AwsError(AwsFault.NETWORK, OPERATION, "Disabled", text=DISABLED_REASON, step=DISABLED_HINT)
    use_ipv6 = os.environ.get(MODE_VARIABLE, "").lower() == "ipv6"
    return os.environ.get(ENDPOINT_VARIABLE) or (IPV6_ENDPOINT if use_ipv6 else DEFAULT_ENDPOINT)


def _read_account(connection: http.client.HTTPConnection) -> tuple[str, str]:
    text = _request(
        connection, "GET", "/latest/dynamic/instance-identity/document", _token_header(connection)
    )
    try:
        document = json.loads(text)
        return str(document["accountId"]), str(document["region"])
    except (ValueError, TypeError, KeyError) as error:
        reason = "cannot parse the instance identity document"
        raise AwsError(
            AwsFault.SERVER, OPERATION, "Unreadable", text=reason, step=UNREACHABLE_HINT
        ) from error


def _token_header(connection: http.client.HTTPConnection) -> dict[str, str]:
    ttl_header = {"X-aws-ec2-metadata-token-ttl-seconds": str(TOKEN_TTL_S)}
    return {"X-aws-ec2-metadata-token": _request(connection, "PUT", "/latest/api/token", ttl_header)}


def _read_machine(connection: http.client.HTTPConnection) -> Machine:
    token = _token_header(connection)

    def get(name: str) -> str:
        return _request(connection, "GET", f"/latest/meta-data/{name}", token)

    def interfaces() -> Iterator[tuple[str, str]]:
        for line in get("network/interfaces/macs/").splitlines():
            mac = line.strip("/")
            try:
                yield mac.lower(), get(f"network/interfaces/macs/{mac}/interface-id")
            # A detached interface stays listed for minutes, without its attributes.
            except AwsError as error:
                if error.code != NOT_FOUND_CODE:
                    raise

    return Machine(
        instance_id=get("instance-id"),
        region=get("placement/region"),
        availability_zone=get("placement/availability-zone"),
        interfaces=dict(interfaces()),
    )


def _request(
    connection: http.client.HTTPConnection, method: str, path: str, headers: Mapping[str, str]
) -> str:
    connection.request(method, path, headers=dict(headers))
    reply = connection.getresponse()
    body = reply.read(MAX_RESPONSE_BYTES).decode("latin1").strip()
    if reply.status == 200 and body:
        return body
    transient = reply.status >= 500 or reply.status == 200  # An empty body also counts as a server error.
    kind = AwsFault.SERVER if transient else AwsFault.REFUSED
    text = f"{method} {path} returned HTTP {reply.status}{'' if body else ' with an empty body'}"
    if reply.status == TOO_MANY_REQUESTS:  # All processes on this host share the IMDS rate limit.
        raise AwsError(AwsFault.THROTTLED, OPERATION, str(reply.status), text=text)
    raise AwsError(kind, OPERATION, str(reply.status), text=text, step=UNREACHABLE_HINT)
