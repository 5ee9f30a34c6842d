"""A small client of the agent's API over its Unix socket: one request, one connection, one typed report.

Fields that a newer agent adds are ignored. Raises `ApiError` when the agent says no, `Unreachable`
when no agent's answer came back.
"""

from __future__ import annotations

import http.client
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar
from urllib.parse import quote, urlencode

import msgspec

from agent.api.analysis.event_filter import Wanted
from agent.api.analysis.verdict import judged
from agent.api.errors import ApiError, NotOffered, Unreachable
from agent.api.reports import (
    AnswerReport,
    AvailabilityReport,
    ConfigReport,
    ConfigText,
    ConsoleReport,
    DrillReport,
    DrillsReport,
    EventView,
    ExplanationView,
    HistoryReport,
    PlanReport,
    PlanWanted,
    ReadyView,
    StatusReport,
    TasksReport,
    TimelineReport,
    TimelinesReport,
    VersionView,
)
from agent.api.reports.balancers import PoolReport
from agent.api.reports.mirrors import MirrorReport
from agent.api.transport.caller import headers
from agent.pools.reports import PoolShown
from agent.pools.start_order import Together
from agent.system.instance_lock import is_back_soon

T = TypeVar("T")

TIMEOUT_S = 15.0  # above the server's own limit, so that its words arrive
LARGEST_ANSWER_BYTES = 16 * 1024 * 1024


class _Error(msgspec.Struct):
    error: str
    hint: str = ""


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


class AgentClient:
    """Asks the agent that listens at `socket_path`; each step of a request may take `timeout_s`."""

    def __init__(self, socket_path: Path, timeout_s: float = TIMEOUT_S) -> None:
        self._path, self._timeout_s = socket_path, timeout_s

    def status(self) -> StatusReport:
        """The cluster as the answering node sees it, with a verdict on each hierarchy."""
        return judged(self._get("/v1/status", StatusReport))

    def events(self, limit: int, after: int = 0) -> list[EventView]:
        """The newest `limit` events, or the next ones above the id `after`; oldest first."""
        return self._get(f"/v1/events?limit={limit}&after={after}", list[EventView])

    def timelines(self, limit: int) -> list[TimelineReport]:
        """The newest `limit` timelines, newest first."""
        return self._get(f"/v1/timelines?limit={limit}", list[TimelineReport])

    def history(self, wanted: Wanted) -> HistoryReport:
        """The whole cluster's events; raises NotOffered."""
        return self._get(f"/v1/history/events?{_query(wanted)}", HistoryReport)

    def all_timelines(self, wanted: Wanted) -> TimelinesReport:
        """The whole cluster's timelines; raises NotOffered."""
        return self._get(f"/v1/history/timelines?{_query(wanted)}", TimelinesReport)

    def availability(self, wanted: Wanted) -> AvailabilityReport:
        """How long each hierarchy was in service in that time; raises NotOffered."""
        return self._get(f"/v1/history/availability?{_query(wanted)}", AvailabilityReport)

    def ready(self) -> list[ReadyView]:
        """Whether standbys are as good as the owners; raises NotOffered."""
        return self._get("/v1/ready", list[ReadyView])

    def config(self) -> ConfigReport:
        """The configuration in force."""
        return self._get("/v1/config", ConfigReport)

    def console(self) -> ConsoleReport:
        """What lets people in to the console."""
        return self._get("/v1/console", ConsoleReport)

    def reload_config(self) -> AnswerReport:
        """Make the agent read its file again."""
        return self._command("/v1/config/reload")

    def preview_config(self) -> AnswerReport:
        """What `reload_config` would do; nothing is changed. May take `APPLIED_WITHIN_S`."""
        return self._command("/v1/config/preview")

    def apply_config(self, text: str, *, dry_run: bool, instead_of: str = "", name: str = "") -> AnswerReport:
        """Put a configuration in force on every node, or on none; may take `APPLIED_WITHIN_S`."""
        body = msgspec.json.encode({"text": text, "dry_run": dry_run, "instead_of": instead_of, "name": name})
        return self._command("/v1/config/apply", body)

    def explain(self, name: str) -> list[ExplanationView]:
        """Why each node runs the hierarchy (its name, or a tag in it) or doesn't."""
        return self._get(f"/v1/hierarchies/{_part(name)}/explain", list[ExplanationView])

    def plan(self, wanted: PlanWanted) -> PlanReport:
        """What would happen."""
        return self._ask("POST", "/v1/plan", msgspec.json.encode(wanted), PlanReport)

    def plan_config(self, text: str, name: str) -> PlanReport:
        """What `apply_config` would do to the services; may take `APPLIED_WITHIN_S`."""
        body = msgspec.json.encode({"text": text, "name": name})
        return self._ask("POST", "/v1/config/plan", body, PlanReport)

    def drill(self, wanted: PlanWanted) -> AnswerReport:
        """Have it happen for real."""
        return self._command("/v1/drills", msgspec.json.encode(wanted))

    def keep_drill(self, report: DrillReport) -> DrillReport:
        """Have every node know how it went; the same with where it is kept."""
        return self._ask("POST", "/v1/drills/report", msgspec.json.encode(report), DrillReport)

    def drills(self) -> DrillsReport:
        """The reports of drills that nodes have kept."""
        return self._get("/v1/drills", DrillsReport)

    def versions(self) -> list[VersionView]:
        """The configurations that were in force on the answering node, the newest last."""
        return self._get("/v1/config/versions", list[VersionView])

    def config_of(self, node: str) -> ConfigText:
        """What a node has in force."""
        return self._get(f"/v1/config/nodes/{_part(node)}", ConfigText)

    def depart(self) -> AnswerReport:
        """Say that the agent's machine is about to stop: all that runs there is handed over or stopped."""
        return self._command("/v1/depart")

    def bring_in_service(
        self, name: str, node: str | None = None, owner_is_off: str | None = None
    ) -> AnswerReport:
        """Start or move the hierarchy (its name, or a tag in it)."""
        body = msgspec.json.encode({"node": node, "owner_is_off": owner_is_off})
        return self._command(f"/v1/hierarchies/{_part(name)}/in-service", body)

    def take_out_of_service(self, name: str, *, with_all: bool = False) -> AnswerReport:
        """Stop the hierarchy (its name, or a tag in it) everywhere; `with_all`: as everything stops."""
        body = msgspec.json.encode({"with_all": True}) if with_all else None
        return self._command(f"/v1/hierarchies/{_part(name)}/out-of-service", body)

    def recover(self, tag: str) -> AnswerReport:
        """Repair a resource, and forget the failures of its hierarchy."""
        return self._command(f"/v1/resources/{_part(tag)}/recover")

    def stop_alone(self, tag: str, *, above: bool) -> AnswerReport:
        """Stop one resource, or it and what depends on it, and let the rest of its hierarchy run."""
        return self._command(f"/v1/resources/{_part(tag)}/stop", msgspec.json.encode({"above": above}))

    def start_alone(self, tag: str) -> AnswerReport:
        """Start it again."""
        return self._command(f"/v1/resources/{_part(tag)}/start")

    def maintain(
        self, name: str | None, *, for_ms: int | None, why: str = "", stop: bool = False, move: bool = False
    ) -> AnswerReport:
        """Put a node or a hierarchy in maintenance, or all of these (None); 0 ms: it is over.

        What isn't said stays as it is; None ms: so does the end.
        """
        body = {"name": name, "for_ms": for_ms, "why": why, "stop": stop, "move": move}
        return self._command("/v1/maintenance", msgspec.json.encode(body))

    def tasks(self) -> TasksReport:
        """What waits for an operator's word, on whichever node."""
        return self._get("/v1/tasks", TasksReport)

    def answer_task(self, number: int, *, accept: bool) -> AnswerReport:
        """Answer one of these."""
        return self._command(f"/v1/tasks/{number}", msgspec.json.encode({"accept": accept}))

    def confirm(self, name: str, *, take: bool) -> AnswerReport:
        """Answer whether the hierarchy (its name, or a tag in it) shall be taken from its lost owner."""
        body = msgspec.json.encode({"take": take})
        return self._command(f"/v1/hierarchies/{_part(name)}/confirm", body)

    def mirrors(self) -> list[MirrorReport]:
        """Every replicated resource."""
        return self._get("/v1/mirrors", list[MirrorReport])

    def mirror(self, tag: str) -> MirrorReport:
        """One replicated resource."""
        return self._get(f"/v1/mirrors/{_part(tag)}", MirrorReport)

    def ask_mirror(self, tag: str, verb: str, body: Mapping[str, object] | None = None) -> AnswerReport:
        """Ask something of a replicated resource: see docs/api.md for the verbs and their bodies."""
        return self._command(f"/v1/mirrors/{_part(tag)}/{verb}", msgspec.json.encode(body or {}))

    def pools(self) -> list[PoolReport]:
        """The pool of every load balancer."""
        return self._get("/v1/pools", list[PoolReport])

    def drain(
        self, member: str, *, end: bool = False, now: bool = False, for_s: float | None = None
    ) -> AnswerReport:
        """Give a member of a pool no new clients; `end`: it gets requests again."""
        body = {"member": member, "end": end, "now": now, "for_s": for_s}
        return self._command("/v1/pools/drain", msgspec.json.encode(body))

    def switch_rule(self, name: str, *, on: bool, for_s: float | None = None) -> AnswerReport:
        """Have a rule of the load balancers hold, or not."""
        return self._command(f"/v1/rules/{_part(name)}", msgspec.json.encode({"on": on, "for_s": for_s}))

    def run_pools(self) -> list[PoolShown]:
        """The pools that the cluster runs."""
        return self._get("/v1/instances", list[PoolShown])

    def order_pool(
        self,
        name: str,
        do: str,
        *,
        node: str | None = None,
        mode: str | None = None,
        for_s: float | None = None,
        program: str = "",
        settle_s: float = 60.0,
        with_all: bool = False,
    ) -> AnswerReport:
        """Start or stop a pool, or one instance; say who decides about it; have a change go through it."""
        body = {"do": do, "node": node, "mode": mode, "for_s": for_s}
        body |= {"program": program, "settle_s": settle_s}
        body |= {"with_all": True} if with_all else {}  # which older agents don't know
        return self._command(f"/v1/instances/{_part(name)}", msgspec.json.encode(body))

    def together(self) -> list[Together]:
        """What is started and stopped in which order."""
        return self._get("/v1/together", list[Together])

    def metrics(self) -> str:
        """Figures in Prometheus' text format."""
        status, data = self._exchange("GET", "/v1/metrics", None)
        if status != 200:
            raise self._refusal(status, data)
        return data.decode(errors="replace")

    def _get(self, target: str, report: type[T]) -> T:
        return self._ask("GET", target, None, report)

    def _ask(self, method: str, target: str, body: bytes | None, report: type[T]) -> T:
        status, data = self._exchange(method, target, body)
        if status != 200:
            raise self._refusal(status, data)
        return self._decode(data, report)

    def _command(self, target: str, body: bytes | None = None) -> AnswerReport:
        status, data = self._exchange("POST", target, body)
        if status not in (200, 409):  # 409: the agent refuses, and says why in the same report
            raise self._refusal(status, data)
        return self._decode(data, AnswerReport)

    def _exchange(self, method: str, target: str, body: bytes | None) -> tuple[int, bytes]:
        connection = _UnixConnection(self._path, self._timeout_s)
        try:
            with suppress(BrokenPipeError):  # refused before all of it was sent: the answer has the reason
                connection.request(method, target, body, {"Connection": "close", **headers()})
            response = connection.getresponse()
            data = response.read(LARGEST_ANSWER_BYTES + 1)
        except (OSError, http.client.HTTPException) as exc:
            raise self._unreachable(exc) from exc
        finally:
            connection.close()
        if len(data) > LARGEST_ANSWER_BYTES:
            raise self._strange(f"an answer of more than {LARGEST_ANSWER_BYTES} bytes")
        return response.status, data

    def _unreachable(self, exc: Exception) -> Unreachable:
        match exc:
            case FileNotFoundError() | ConnectionRefusedError() if _is_held(self._path.parent):
                return Unreachable(
                    f"the agent of {self._path.parent} is running, but doesn't answer yet",
                    "it has just started; try again in a moment",
                )
            case FileNotFoundError() | ConnectionRefusedError() if is_back_soon(self._path.parent):
                return Unreachable(
                    f"the agent of {self._path.parent} is restarting to load a new configuration",
                    "applications keep running; try again in a moment",
                )
            case FileNotFoundError() | ConnectionRefusedError() | NotADirectoryError():
                return Unreachable(
                    f"no agent answers at {self._path}",
                    "systemctl start kagemusha; if it can't: journalctl -u kagemusha, kage check",
                )
            case PermissionError():
                return Unreachable(f"may not talk to the agent at {self._path}", "use sudo")
            case TimeoutError() | BlockingIOError():
                return Unreachable(
                    f"the agent at {self._path} did not answer within {self._timeout_s:g} s",
                    "journalctl -u kagemusha may say what it is busy with",
                )
            case ConnectionError():
                return Unreachable(
                    f"the agent at {self._path} broke off", "it may be restarting: systemctl status kagemusha"
                )
            case OSError():
                return Unreachable(f"can't reach {self._path}: {exc.strerror or exc}", "check --socket")
            case _:
                return self._strange(str(exc) or type(exc).__name__)

    def _refusal(self, status: int, data: bytes) -> ApiError:
        if status == 503:
            return Unreachable(
                f"the agent at {self._path} has too many open requests and refused this one",
                "try again in a moment; `ss -xp` shows the other clients",
            )
        try:
            body = msgspec.json.decode(data, type=_Error)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return self._strange(f"HTTP {status}")
        if status == 404 and body.error.endswith(": Not Found"):  # the address; a name has words of its own
            return NotOffered(
                "the agent here is an older version, which can't do this",
                "systemctl restart kagemusha; applications keep running",
            )
        return ApiError(body.error, body.hint)

    def _decode(self, data: bytes, report: type[T]) -> T:
        try:
            return msgspec.json.decode(data, type=report)
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            raise self._strange(str(exc)) from exc

    def _strange(self, what: str) -> Unreachable:
        return Unreachable(
            f"what answers at {self._path} is not an agent that this kage understands: {what[:200]}",
            "check --socket, and that agent and kage are of the same version (kage version)",
        )


def _query(wanted: Wanted) -> str:
    told = {name: value for name, value in msgspec.to_builtins(wanted).items() if value is not None}
    return urlencode({name: int(value) if value is True else value for name, value in told.items() if value})


def _part(name: str) -> str:
    return quote(name, safe="")


def _is_held(directory: Path) -> bool:
    """Does an agent have it (`agent.system.instance_lock`)? Only looked up: a try might keep one from
    starting.
    """
    try:
        found, locks = directory.stat(), Path("/proc/locks").read_text()
    except OSError:
        return False
    device = f"{os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x}:{found.st_ino}"
    return any("FLOCK" in line and f" {device} " in line for line in locks.splitlines())
