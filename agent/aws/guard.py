"""Aborts an AWS request at the last possible moment if this node's authority over the hierarchy has expired.

The TCP connect and the TLS handshake happen after botocore's last event hook. They can take seconds,
especially if an address does not respond. The authority is therefore checked twice: in that hook,
and again after the request headers have been sent, just before the body. A request without its body has no
effect, because EC2 and Elastic Load Balancing read the operation from the body, and Route 53 reads the
changes from it.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from agent.aws.errors import AwsError, AwsFault
from recovery_kits.contract import Authority


@dataclass(frozen=True)
class CallGuard:
    """A callable that checks whether this node still has the authority to send one AWS request."""

    operation: str
    authority: Authority

    def __call__(self) -> None:
        """Raise an AwsError of kind NO_AUTHORITY if this node's authority over the hierarchy has expired."""
        if self.authority.ms_left() <= 0:
            text = "the request was not sent because this node's authority over the hierarchy has expired"
            raise AwsError(AwsFault.NO_AUTHORITY, self.operation, "NoAuthority", text=text)


@dataclass(frozen=True)
class GuardedBody:
    """An HTTP request body that runs a `CallGuard` immediately before it is transmitted.

    urllib3 iterates over the body after it has connected and sent the request headers.
    """

    body: bytes
    guard: CallGuard

    def __iter__(self) -> Iterator[bytes]:
        self.guard()
        yield self.body
