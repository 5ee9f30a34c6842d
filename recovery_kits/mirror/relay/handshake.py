"""The startup handshake between the agent and a relay: one JSON line each way, before the first NBD request.

The agent sends a `RelaySettings`, and the relay replies with the export's properties or an error. The
settings contain a private key, so they are sent over a private Unix socket. The agent and the relay can be of
different releases, so the JSON keys must not change.
"""

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from agent.system.processes.memory import disable_core_dumps
from recovery_kits.mirror.nbd.negotiation import ExportInfo
from recovery_kits.mirror.nbd.protocol import Flag, NbdError

MAX_LINE_BYTES = 65_536


@dataclass(frozen=True)
class RelayCredentials:
    """The TLS certificate, private key and trusted certificates of one end of a mirror connection, in PEM.

    Creating an instance disables core dumps of the process, to protect the key.
    """

    certificate: str
    private_key: str = field(repr=False)
    trusted: str  # The concatenated certificates that this end trusts.

    def __post_init__(self) -> None:
        disable_core_dumps()


@dataclass(frozen=True)
class AsyncSettings:
    """The relay's settings for async mode: the target's maximum lag, and where to record the lag.

    `most_bytes` limits the size of the backlog, and `within_ms` the age of its oldest write. The relay writes
    the files `record` and `report` in `directory`.
    """

    most_bytes: int
    within_ms: int
    directory: str


@dataclass(frozen=True, kw_only=True)
class RelaySettings:
    """The settings that the agent sends to a new relay: which disk server to connect to, and how."""

    address: str
    port: int
    export: str
    local: str | None  # The source address to bind to, if any.
    limit_s: float  # The timeout for connecting and negotiating the export.
    user_timeout_ms: int  # The TCP user timeout; see `wire.enable_fast_failure`.
    credentials: RelayCredentials | None  # None disables TLS.
    behind: AsyncSettings | None  # None in sync mode, where the relay forwards bytes unchanged.

    def encode(self) -> bytes:
        """Serialize the settings as the JSON line that the agent sends to the relay."""
        return json.dumps(asdict(self)).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> RelaySettings:
        """Parse the JSON line of settings that the relay has received from the agent."""
        values = json.loads(line)
        credentials, behind = values.pop("credentials"), values.pop("behind")
        return cls(
            **values,
            credentials=None if credentials is None else RelayCredentials(**credentials),
            behind=None if behind is None else AsyncSettings(**behind),
        )


def encode_reply(result: ExportInfo | NbdError) -> bytes:
    """Encode the relay's reply to the agent as a JSON line: the export's properties, or an error."""
    values: dict[str, Any]
    if isinstance(result, NbdError):
        values = {"subject": result.subject, "reason": result.reason, "errno": result.errno}
    else:
        values = asdict(result)
    return json.dumps(values).encode() + b"\n"


def decode_reply(line: bytes) -> ExportInfo:
    """Decode the relay's reply into the export's properties.

    Raises NbdError if the relay reported an error.
    """
    values = json.loads(line)
    if "reason" in values:
        raise NbdError(values["subject"], values["reason"], values["errno"])
    return ExportInfo(
        values["size_bytes"], Flag(values["flags"]), values["description"], values["sector_bytes"]
    )
