"""IMDSv2 for one instance. It requires a token, and serves the identity, the ENIs and credentials."""

import json
import re
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from agent.mock.aws.server.http import Environ, StartResponse, reply

MAX_TOKEN_TTL_S = 21_600
MACS_PATH = "/latest/meta-data/network/interfaces/macs"
ROLE_PATH = "/latest/meta-data/iam/security-credentials"
_DATED_VERSION = re.compile(r"^/\d{4}-\d\d-\d\d")


@dataclass(frozen=True, kw_only=True)
class Profile:
    """The instance metadata that a `MetadataService` serves."""

    instance_id: str
    availability_zone: str
    region: str
    interfaces: Mapping[str, str]  # MAC address -> ENI id
    role: str = "kagemusha-node"
    account: str = "123456789012"  # moto's default account.
    # Additional content, by path below meta-data/.
    announced: Mapping[str, str] = field(default_factory=dict)
    credentials: Mapping[str, str] | None = None  # In IMDS format: AccessKeyId, SecretAccessKey, …

    def pages(self) -> dict[str, str]:
        """Return the response body for each metadata path. The paths have no trailing slash."""
        top = "/latest/meta-data"
        pages = {
            f"{top}/instance-id": self.instance_id,
            f"{top}/placement/availability-zone": self.availability_zone,
            f"{top}/placement/region": self.region,
            MACS_PATH: "\n".join(f"{mac}/" for mac in self.interfaces),
        }
        pages |= {f"{MACS_PATH}/{mac}/interface-id": eni for mac, eni in self.interfaces.items()}
        pages |= {f"{top}/{page}": text for page, text in self.announced.items()}
        document = {"accountId": self.account, "region": self.region, "instanceId": self.instance_id}
        pages["/latest/dynamic/instance-identity/document"] = json.dumps(document)
        if self.credentials is not None:
            pages |= {ROLE_PATH: self.role, f"{ROLE_PATH}/{self.role}": json.dumps(dict(self.credentials))}
        return pages

    def read(self, path: str) -> bytes | None:
        """Return a page or the listing of a directory, in any version of the API, or None if it is absent."""
        path = _DATED_VERSION.sub("/latest", path.rstrip("/"))
        pages = self.pages()
        if path in pages:
            return pages[path].encode()
        below = (page.removeprefix(f"{path}/") for page in pages if page.startswith(f"{path}/"))
        entries = {"".join(page.partition("/")[:2]) for page in below}
        return "\n".join(sorted(entry for entry in entries if f"{entry}/" not in entries)).encode() or None


class MetadataService:
    """A WSGI application that serves `profile`."""

    def __init__(self, profile: Profile) -> None:
        self.profile = profile
        self._tokens: dict[str, float] = {}  # token -> monotonic expiry time

    def __call__(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        """Issue a token, or return a page to a request that has one."""
        if environ["REQUEST_METHOD"] == "PUT":
            return self._issue_token(environ, start)
        if self._tokens.get(environ.get("HTTP_X_AWS_EC2_METADATA_TOKEN", ""), 0.0) < time.monotonic():
            return reply(start, 401, b"")
        return self._serve_page(environ["PATH_INFO"], start)

    def _serve_page(self, path: str, start: StartResponse) -> Iterable[bytes]:
        page = self.profile.read(path)
        return reply(start, 404, b"") if page is None else reply(start, 200, page)

    def _issue_token(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        ttl = environ.get("HTTP_X_AWS_EC2_METADATA_TOKEN_TTL_SECONDS", "")
        if environ["PATH_INFO"] != "/latest/api/token" or not ttl.isdigit():
            return reply(start, 400, b"")
        if not 1 <= int(ttl) <= MAX_TOKEN_TTL_S:
            return reply(start, 400, b"")
        token = secrets.token_urlsafe(16)
        self._tokens[token] = time.monotonic() + int(ttl)
        return reply(start, 200, token.encode())
