"""Runs the health check of a resource once: an HTTP request, a TCP connection or a command.

Invariants:
- HTTP and TCP checks run on the event loop and start no process.
- A check that exceeds its timeout has failed. Only `adaptive_timeout` extends a timeout.
- A check that this host cannot perform, for example for lack of file descriptors, is UNKNOWN. So is an
  untrusted certificate, because a restart or a failover would not replace it.
"""

import asyncio
import os
import ssl
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from enum import Enum, auto
from http import HTTPStatus
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from agent.config.model import Config
from agent.config.schema.health_check import KEY, TRACK_KIT, HealthCheckTable
from agent.config.toml.durations import format_duration
from agent.config.toml.host_port import HostPort
from agent.core.enums import Health
from agent.core.ids import NodeId, Tag
from agent.core.text.phrases import message
from agent.executor.checks.adaptive_timeout import MAX_SILENCE_S, AdaptiveTimeout, CheckTimeoutError
from agent.executor.checks.check_runner import own_finding
from agent.executor.checks.http_response import MAX_BODY_BYTES, BadResponseError, Response, parse_response
from agent.executor.checks.other_clients import OtherClients
from agent.executor.checks.served_certificate import ServedCertificate
from agent.system.addresses import is_local
from agent.system.blocking import BlockingRunner
from agent.system.files.pem import openssl_path
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, Tools
from recovery_kits.linux.connections import AcceptCounter, DynamicAddresses
from recovery_kits.linux.exhaustion import is_resource_exhaustion
from recovery_kits.linux.script_checks import script_findings

_HEALTHY_STATUSES = range(200, 400)
_LOOPBACK = frozenset({"127.0.0.1", "::1"})
_DISK_TIMEOUT_S = 2.0
_CLOSE_WATCH_S = 0.5  # An access log that could pass for progress has many requests in this time.
_CERTIFICATE_EXPIRED = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED.


class Symptom(Enum):
    """The way in which a health check has failed. Only HTTP distinguishes an error from a slow start."""

    ERROR = auto()  # The response has a wrong status or body.
    GATEWAY = auto()  # The response has the status 502 or 504, which a proxy sends while its backend starts.
    UNAVAILABLE = auto()  # The response has the status 503, which a starting application also sends.
    HUNG = auto()  # The HTTP request has timed out.
    OTHER = auto()

    @property
    def is_response(self) -> bool:
        """Return whether the application has responded."""
        return self in {Symptom.ERROR, Symptom.GATEWAY, Symptom.UNAVAILABLE}


class Tolerance(Enum):
    """The evidence that extends the timeout of a health check."""

    NONE = auto()
    LATE_ANSWERS = auto()
    BUSY_PORT = auto()  # Late answers, and also answers to other clients of the port.


class ProbeProblem(NamedTuple):
    """A result of a health check other than a pass."""

    why: str  # It does not name the target.
    time: float
    is_response: bool
    is_expired: bool  # The server's certificate has expired.
    output: str = ""  # The output of the check's command.


_SYMPTOM_BY_STATUS: Mapping[int, Symptom] = {
    HTTPStatus.BAD_GATEWAY: Symptom.GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE: Symptom.UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT: Symptom.GATEWAY,
}


class Probe:
    """The health check of one resource on this node."""

    def __init__(
        self,
        settings: HealthCheckTable,
        tools: Tools,
        *,
        tracked: bool = False,
        has_start_timeouts: bool = False,
        through: HostPort | None = None,
        tolerance: Tolerance = Tolerance.NONE,
    ) -> None:
        """Create the probe. With `through`, it sends the same request there, and accepts any certificate."""
        self.settings, self._tools = settings, tools
        self.tracked = tracked  # Whether the check belongs to a `track` resource.
        self.has_start_timeouts = has_start_timeouts  # See `ResourceSetup`.
        self.symptom = Symptom.OTHER  # The symptom of the most recent failure.
        self.last_problem: ProbeProblem | None = None  # None if the latest `run` has passed.
        self._has_met_expiry = False
        self.certificate = ServedCertificate()  # It stays empty if the check verifies certificates itself.
        self._endpoint, self._verifies = through or settings.endpoint, through is None
        self._request = _http_request(settings) if settings.kind in {"http", "https"} else b""
        self._disk = BlockingRunner("the disk", timeout_s=_DISK_TIMEOUT_S)
        self._tls: ssl.SSLContext | None = None
        self.tolerance = tolerance
        self._others = OtherClients(self._endpoint)
        self.timeout = AdaptiveTimeout(
            self._attempt_within,
            timeout_s=settings.timeout_ms / 1_000,
            interval_s=settings.interval_ms / 1_000,
            has_answered_others=self._others.were_answered if tolerance is Tolerance.BUSY_PORT else None,
        )

    @property
    def failed_as_expected(self) -> bool:
        """Return whether the last failure was a negative answer. An HTTP server must have responded."""
        return self.symptom.is_response or not self._request

    @property
    def may_prolong_start(self) -> bool:
        """Return whether a start may wait longer for this check: it has no start timeout and no response."""
        return self.settings.start_timeout_ms is None and not self.symptom.is_response

    @property
    def may_be_loading(self) -> bool:
        """Return whether a start may wait longer for this check if the application is loading its data."""
        is_unavailable = self.symptom is Symptom.UNAVAILABLE
        return is_unavailable and self.settings.start_timeout_ms is None

    async def hangs_beside_answers(self) -> bool:
        """Return whether the last HTTP request has timed out, although the port answers other clients."""
        if self.symptom is not Symptom.HUNG:
            return False
        # A client that closes first is seen only as it closes, when the check may have no request open.
        with self._others.own_request():
            if await self._others.were_answered(MAX_SILENCE_S):
                return True
            await asyncio.sleep(_CLOSE_WATCH_S)
            return await self._others.were_answered(MAX_SILENCE_S)

    def is_same_check(self, other: Probe) -> bool:
        """Return whether another probe of this resource has the same configuration."""
        ours = self.settings, self.tracked, self.has_start_timeouts, self.tolerance
        return ours == (other.settings, other.tracked, other.has_start_timeouts, other.tolerance)

    async def run(self) -> Check:
        """Run the check once, and return its result with a reason that names the check's target."""
        self._has_met_expiry = False
        result = await self.attempt()
        if result.health is Health.OK:
            self.last_problem = None
            return result
        is_response = result.health is Health.FAILED and self.symptom.is_response
        self.last_problem = ProbeProblem(
            result.why, time.time(), is_response, self._has_met_expiry, result.output
        )
        return replace(result, why=_reason_prefix(self.settings, result.health) + result.why)

    async def validate(self) -> list[Finding]:
        """Return the problems with the check's program or CA certificate on this host, without running it."""
        if command := self.settings.command:
            findings = await self._disk.run(lambda: script_findings(Path(command[0]), f"{KEY}.command"))
            return [replace(finding, of="files") for finding in findings]
        if self.settings.tls_authority is not None and (problem := await self._load_tls()):
            return [
                Finding(
                    problem, f"set `{KEY}.tls_authority` to a PEM file with the CA certificate", of="files"
                )
            ]
        return []

    async def attempt(self) -> Check:
        """Run the check once, and return its result with a reason that does not name the target."""
        settings = self.settings
        if settings.uses_tls and self._tls is None and (problem := await self._load_tls()):
            return Check.unknown(problem)
        if self.tolerance is Tolerance.NONE:
            return await self._attempt_within(settings.timeout_ms / 1_000)
        try:
            return await self.timeout.run()
        except CheckTimeoutError as error:
            return self._time_out(round(error.waited_s, 1))

    def _time_out(self, waited_s: float) -> Check:
        symptom = Symptom.HUNG if self._request else Symptom.OTHER
        return self._fail(f"timed out after {format_duration(round(waited_s * 1_000))}", symptom)

    async def _attempt_within(self, timeout_s: float) -> Check:
        settings = self.settings
        try:
            async with asyncio.timeout(timeout_s):
                if settings.command:
                    return await self._run_command(settings.command)
                with self._others.own_request():
                    return await self._connect()
        except TimeoutError:
            return self._time_out(timeout_s)
        except ssl.SSLCertVerificationError as error:
            self._tls = None  # The CA file may be replaced before the next check.
            self._has_met_expiry = error.verify_code == _CERTIFICATE_EXPIRED
            return Check.unknown(f"the server's certificate is not trusted: {error.verify_message}")
        except CommandFailed as error:
            return replace(self._fail(error.summary), output=error.last_lines)
        except (BadResponseError, ssl.SSLError) as error:
            return self._fail(str(error))
        except (MemoryError, RuntimeError) as error:  # The host has run out of memory or threads.
            return Check.unknown(f"cannot run it on this host: {error!r}")
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error) or "the connection was closed"
            if settings.command or is_resource_exhaustion(error):
                return Check.unknown(f"cannot run it on this host: {reason}")
            return self._fail(reason)

    def _fail(self, reason: str, symptom: Symptom = Symptom.OTHER) -> Check:
        self.symptom = symptom
        return Check.failed(reason)

    async def _run_command(self, command: tuple[str, ...]) -> Check:
        await self._tools.run(*command, env={"KAGE_TAG": self._tools.tag, "KAGE_NODE": self._tools.node})
        return Check.ok()

    async def _connect(self) -> Check:
        settings, endpoint, tls = self.settings, self._endpoint, self._tls
        server_name = (settings.tls_name or settings.host or endpoint.host) if tls else None
        reader, writer = await asyncio.open_connection(
            endpoint.host, endpoint.port, ssl=tls, server_hostname=server_name
        )
        try:
            self._others.ignore(writer.get_extra_info("sockname"))
            if settings.tls_authority is None and (session := writer.get_extra_info("ssl_object")):
                self.certificate.encoded = session.getpeercert(binary_form=True)
            if not self._request:
                return Check.ok()
            writer.write(self._request)
            response = await _read_response(reader)
            if endpoint.host in _LOOPBACK:  # Otherwise, each check would make the agent list all connections.
                AcceptCounter.discount_own()
            return self._evaluate(response)
        finally:
            writer.transport.abort()

    def _evaluate(self, response: Response) -> Check:
        statuses, text = self.settings.status, self.settings.expect
        symptom = _SYMPTOM_BY_STATUS.get(response.status, Symptom.ERROR)
        if response.status not in (statuses or _HEALTHY_STATUSES):
            expected = " or ".join(map(str, statuses)) or "200 to 399"
            return self._fail(f"the status is {response.status} instead of {expected}", symptom)
        if text is not None and text.encode() not in response.body:
            return self._fail(f"the body of the response does not contain the text {text}", symptom)
        return Check.ok()

    async def _load_tls(self) -> str:
        """Create the TLS context in a worker thread. Return the reason if that fails, and otherwise ""."""
        try:
            self._tls = await self._disk.run(lambda: _tls_context(self.settings, verifies=self._verifies))
        except OSError as error:
            return (
                f"cannot load {self.settings.tls_authority or 'the TLS library'}: {error.strerror or error}"
            )
        return ""


NO_PROBES: Mapping[Tag, Probe] = MappingProxyType({})


def build_probes(config: Config, kits: Mapping[Tag, Kit[Any]]) -> dict[Tag, Probe]:
    """Return a probe for each resource in `kits` that has a health check in `config`."""
    return {
        tag: Probe(
            checks[NodeId(kit.tools.node)],
            kit.tools,
            tracked=kit.kind == TRACK_KIT,
            has_start_timeouts=config.resources[tag].has_start_timeouts,
            tolerance=_tolerance_of(config, tag, NodeId(kit.tools.node)),
        )
        for tag, kit in kits.items()
        if (checks := config.resources[tag].health_checks)
    }


def _tolerance_of(config: Config, tag: Tag, node: NodeId) -> Tolerance:
    return Tolerance.BUSY_PORT if node in config.resources[tag].adaptive_checks else Tolerance.NONE


def address_findings(
    config: Config, kits: Mapping[Tag, Kit[Any]], tags: Collection[Tag], owner: NodeId
) -> list[tuple[Tag, Finding]]:
    """Return a finding for each health check that tests `owner` there, but would not test this standby here.

    `tags` lists the resources of one hierarchy. Only a loopback or comm path address is known to belong to
    the owner. Any other address may be remote on purpose, or be added by a script.
    """
    members = {tag: kits[tag] for tag in tags if tag in kits and tag in config.resources}
    if any(isinstance(kit, DynamicAddresses) for kit in members.values()):
        return []  # The addresses that a takeover would add are not known in advance.
    added = {address for kit in members.values() for address in kit.answers_on(kit.parameters)}
    of_owner = {path.addresses.get(owner) for path in config.paths}
    found = list[tuple[Tag, Finding]]()
    for tag, kit in members.items():
        checks, me = config.resources[tag].health_checks, NodeId(kit.tools.node)
        if kit.kind == TRACK_KIT or me not in checks or owner not in checks or checks[owner].command:
            continue
        ours, theirs = checks[me].address, checks[owner].address
        tests_owner = theirs is None or theirs.is_loopback or theirs in of_owner
        if ours is None or ours in added or not tests_owner:
            continue
        try:
            if is_local(ours):
                continue
        except OSError as error:
            problem = f"cannot determine whether {ours} is an address of this standby: {error}"
            found.append((tag, Finding(problem, "", certain=False)))
        else:
            remedy = f"set `node.{me}.{KEY}.address` to an address of {me}"
            found.append((tag, own_finding(message("shortfall-address", item=str(ours)), remedy)))
    return found


def _reason_prefix(settings: HealthCheckTable, health: Health) -> str:
    verb = "failed" if health is Health.FAILED else "is inconclusive"
    return f"the health check of {settings.target} {verb}: "


def _http_request(settings: HealthCheckTable) -> bytes:
    body = (settings.body or "").encode()
    lines = [
        f"{'POST' if body else 'GET'} {settings.path or '/'} HTTP/1.1",
        f"Host: {settings.host or settings.endpoint}",
        "User-Agent: kagemusha",
        "Connection: close",
        *([f"Content-Length: {len(body)}"] if body else []),
    ]
    return "\r\n".join([*lines, "", ""]).encode() + body


async def _read_response(reader: asyncio.StreamReader) -> Response:
    data = b""
    while True:
        received = await reader.read(MAX_BODY_BYTES)
        data += received
        if (response := parse_response(data, closed=not received)) is not None:
            return response


def _tls_context(settings: HealthCheckTable, *, verifies: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = verifies and settings.tls_name is not None
    if not verifies or settings.tls_authority is None:
        context.verify_mode = ssl.CERT_NONE
    else:
        with openssl_path(settings.tls_authority) as path:
            context.load_verify_locations(path)
    return context
