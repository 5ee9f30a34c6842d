"""A fake IMDSv2 server for one instance: the mock's service, with user data, detached ENIs and faults."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from agent.mock.aws.server import metadata
from agent.mock.aws.server.http import Environ, Listener, StartResponse, reply

# The MAC address of a detached ENI. IMDS keeps listing such an address for minutes, without any entries below
# it.
DETACHED_MAC = "0a:00:00:00:00:0f"


@dataclass(frozen=True, kw_only=True)
class Profile(metadata.Profile):
    """The instance metadata that a `MetadataServer` serves."""

    left: Sequence[str] = (DETACHED_MAC,)  # The MAC addresses of detached ENIs that are still listed.
    user_data: bytes = b""

    def pages(self) -> dict[str, str]:
        listing = "\n".join(f"{mac}/" for mac in (*self.interfaces, *self.left))
        return super().pages() | {metadata.MACS_PATH: listing}

    def read(self, path: str) -> bytes | None:
        if path.rstrip("/").split("/")[2:] == ["user-data"]:
            return self.user_data or None
        return super().read(path)


class MetadataServer(metadata.MetadataService, Listener):
    """A fake IMDSv2 server that serves one profile until it is closed.

    While `down` is true, every request gets status 503. A request whose path starts with `failing_prefix`
    also gets 503.
    """

    profile: Profile

    def __init__(self, profile: Profile, host: str = "127.0.0.1", port: int = 0) -> None:
        self.down = False
        self.failing_prefix = "none"
        self.requests = 0  # The number of requests received, including rejected requests.
        metadata.MetadataService.__init__(self, profile)
        Listener.__init__(self, host, port, self._handle_request)

    def _handle_request(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        self.requests += 1
        return reply(start, 503, b"") if self.down else self(environ, start)

    def _serve_page(self, path: str, start: StartResponse) -> Iterable[bytes]:
        if path.startswith(self.failing_prefix):
            return reply(start, 503, b"")
        return super()._serve_page(path, start)
