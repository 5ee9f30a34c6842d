"""Keeps a cause for each resource of this node that has failed, is being recovered or waits for its check.

Invariants:
- The monitor only reads the results that the executor has recorded. No action waits for it, and the core
  never learns of a cause.
- A cause outlasts the retries, the stop and the failover. It ends when the resource works again, or when the
  core no longer holds its failure against this node. After a quick recovery it stays for `LINGER_S`, so that
  the page about the outage can name it.
- The monitor sleeps while no resource is starting or has a fault.
"""

import asyncio
import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from agent.api.reports import causes
from agent.api.reports.causes import Cause
from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Outcome
from agent.core.ids import Tag
from agent.core.text.output import quote_output
from agent.core.text.phrases import message
from agent.executor.activity import ActionResult, ActivityLog
from agent.executor.checks.health_checks import HealthMonitor
from agent.executor.checks.probe import Symptom
from agent.health.diagnosis.findings import NO_SPACE, Findings, select_cause
from agent.health.diagnosis.investigation import JOURNAL_DELAY_S, Investigator, Subject
from agent.health.diagnosis.sharing import SharedCauses
from agent.process.resource_cgroup import ResourceGroup
from agent.readiness.follow.untried import UntriedSets
from agent.runtime.context import ServiceContext
from agent.runtime.view import LocalResource
from agent.system.processes import procfs
from recovery_kits.contract import Kit, ProvidesStorage, ServesClients
from recovery_kits.linux.journal import Period
from recovery_kits.sdk.traces import LeavesTraces, Traces

POLL_INTERVAL_S = 1.0
CRASH_PERIOD_S = 15.0  # The log of this time before a crash is read, in addition to the check's interval.
MAX_CRASH_PERIOD_S = 120.0
WAIT_GRACE_S = 5.0  # A start that has waited this long for its health check gets a cause.
ERROR_GRACE_S = 3.0  # The same for a recovery whose application responds with errors. A page waits for it.
REPEAT_INTERVAL_S = 15.0  # The pause between the diagnoses of a waiting start, or of repeated checks.
LINGER_S = 5.0
MAX_EVENTS = 3  # For one episode, whose retries may each have other output.
MAX_CONCURRENT = 2  # The further diagnoses wait, so that many failures do not load the host.

_STARTS = (Action.RESTORE.value, Action.RECOVER.value)
_FAILURES = (Outcome.FAILED.value, Outcome.TIMED_OUT.value)


@dataclass
class _Episode:
    """The state of the diagnosis of one resource, from a start or a failure until the resource works."""

    cause: Cause | None = None
    result: ActionResult | None = None  # The latest result that has been diagnosed.
    since: float = 0.0  # The start of the period that the latest diagnosis has covered.
    due_time: float = 0.0  # The time from which a wait or a repeated check is diagnosed.
    task: asyncio.Task[None] | None = None
    unexplained_time: float = math.inf  # The time of a failed check for which `cause` gives no reason.
    has_reason: bool = False  # `cause` says more than that the application has ended, or does not respond.
    failed_start: float | None = None  # The time at which the latest start that has failed began.
    logged: set[str] = field(default_factory=set)  # The evidence that events have, without its numbers.


class DiagnosisMonitor:
    """The causes of the whole cluster, and the task that contributes those of this node."""

    def __init__(
        self,
        context: ServiceContext,
        activity: ActivityLog,
        investigator: Investigator,
        *,
        kits: Callable[[], Mapping[Tag, Kit[Any]]],
        monitor_of: Callable[[Tag], HealthMonitor | None],
        redact: Callable[[str], str],
        untried: UntriedSets,
    ) -> None:
        self._context = context
        self._activity = activity
        self._investigator = investigator
        self._kits = kits
        self._monitor_of = monitor_of
        self._redact = redact
        self._untried = untried
        self._episodes = dict[Tag, _Episode]()
        self._ended = dict[
            Tag, tuple[_Episode, float]
        ]()  # Each with the monotonic time at which it is dropped.
        # The kernel's count of kills for lack of memory, by the tag and the time of each latest start.
        self._oom_kills = dict[tuple[Tag, float], int]()
        self._slots = asyncio.Semaphore(MAX_CONCURRENT)
        self._changed = asyncio.Event()
        self.shared = SharedCauses(context)

    async def run(self) -> None:
        """Diagnose the failures of this node's resources until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._share())
            while True:
                self._activity.needs_attention.clear()
                self._note_starts()
                for tag in sorted(self._activity.take_noteworthy()):
                    self._episodes.setdefault(tag, _Episode())
                for tag, episode in list(self._episodes.items()):
                    self._advance(group, tag, episode)
                self._drop_ended()
                self._publish()
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S if self._episodes or self._ended else None):
                        await self._activity.needs_attention.wait()

    def _note_starts(self) -> None:
        starts = self._activity.starts.items()
        if starts != self._oom_kills.keys():
            count = procfs.count_oom_kills()
            self._oom_kills = {start: self._oom_kills.get(start, count) for start in starts}

    async def _share(self) -> None:
        while True:
            self._changed.clear()
            await self.shared.send()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if self.shared.is_settled else POLL_INTERVAL_S):
                    await self._changed.wait()

    def _publish(self) -> None:
        before = self.shared.changes
        current = [
            replace(episode.cause, is_provisional=self._awaits_recovery(tag, episode))
            for tag, episode in self._episodes.items()
            if episode.cause
        ]
        self.shared.replace_own(current + [ended.cause for ended, _ in self._ended.values() if ended.cause])
        if self.shared.changes != before:
            self._changed.set()

    def _awaits_recovery(self, tag: Tag, episode: _Episode) -> bool:
        """Return whether a recovery has followed an unexplained failure, and has yet to be diagnosed."""
        return self._activity.starts.get(tag, 0.0) >= episode.unexplained_time

    def _drop_ended(self) -> None:
        """Forget each fault that has been over for `LINGER_S`, or whose resource has a new episode."""
        now = self._context.clock.monotonic()
        for tag, (episode, until) in list(self._ended.items()):
            if now >= until or tag in self._episodes:
                if episode.task is not None:
                    episode.task.cancel()
                del self._ended[tag]

    def _advance(self, group: asyncio.TaskGroup, tag: Tag, episode: _Episode) -> None:
        """End an episode whose fault is over, or start its next diagnosis if one is due."""
        resource = self._context.cluster.local_resource(tag)
        if resource is None or not (resource.has_fault or resource.is_starting):
            result = episode.result
            is_recent = result is not None and self._context.clock.time() - result.time < LINGER_S
            if resource is not None and is_recent:
                self._ended[tag] = (episode, self._context.clock.monotonic() + LINGER_S)
            elif episode.task is not None:
                episode.task.cancel()
            del self._episodes[tag]
            if resource is not None and resource.hierarchy in self._context.config.follow:
                group.create_task(self._untried.forget_if_running(resource.hierarchy))
            return
        if episode.task is not None and not episode.task.done():
            return
        now = self._context.clock.time()
        result = self._activity.problems.get(tag)
        is_waiting = (monitor := self._monitor_of(tag)) is not None and monitor.is_awaited
        if episode.cause is not None and episode.cause.is_waiting and not (is_waiting or resource.has_fault):
            episode.cause = None
        if result is not None and result is not episode.result and resource.has_fault:
            is_repeat = episode.result is not None and result.outcome == episode.result.outcome
            if is_repeat and result.action not in _STARTS and now < episode.due_time:
                return
        elif is_waiting and now >= self._find_due_time(tag, episode, now):
            result = None
        else:
            return
        episode.due_time = now + REPEAT_INTERVAL_S
        episode.task = group.create_task(self._diagnose(resource, episode, result), name=f"cause of {tag}")

    def _find_due_time(self, tag: Tag, episode: _Episode, now: float) -> float:
        """Return the time at which a start that waits for its health check is diagnosed."""
        started = self._activity.starts.get(tag, now)
        monitor = self._monitor_of(tag)
        # A refused connection or the status 503 is part of a normal start, and explains no crash.
        if self._awaits_recovery(tag, episode) and monitor and monitor.probe.symptom is Symptom.ERROR:
            return started + ERROR_GRACE_S
        return max(episode.due_time, started + WAIT_GRACE_S)

    async def _diagnose(
        self, resource: LocalResource, episode: _Episode, result: ActionResult | None
    ) -> None:
        """Find the cause of `result` or, if that is None, the reason why a start is still waiting."""
        tag = resource.spec.tag
        if tag not in self._kits():  # A reload has just deleted the resource.
            return
        period = self._find_period(resource, episode, result)
        subject = self._describe_subject(resource, period, result)
        findings = self._list_known(subject, resource, result)
        reads_settings = findings.is_start and _is_application(self._kits()[tag], resource)
        previous = episode.result
        started = self._activity.starts.get(tag, 0.0)
        episode.result = result or previous
        episode.since = period.since
        async with self._slots:
            await self._investigator.complete(subject, findings)
        cause = await asyncio.to_thread(select_cause, findings)  # A long log takes a while to grade.
        untried = await self._untried.find(resource.hierarchy) if reads_settings else None
        known = episode.cause
        is_failed_start = result is not None and result.action in _STARTS and result.outcome in _FAILURES
        has_reason = _gives_reason(cause, findings) or bool(is_failed_start and cause and cause.lines)
        if is_failed_start:
            episode.failed_start = started
            if not episode.has_reason:  # The reason of a failed start outranks a check without a response.
                previous = None
        # After a failed start, a check can only confirm that the application is not running.
        is_confirmation = (
            result is not None and result.action not in _STARTS and episode.failed_start == started
        )
        if known is not None and (
            (is_confirmation and not has_reason)
            or _is_still_better(known, cause, findings, result=result, previous=previous)
        ):
            cause = known
        else:
            episode.has_reason = has_reason
        episode.cause = cause and replace(
            cause,
            nodes=[self._context.me],
            hierarchy=resource.hierarchy,
            tag=tag,
            since_time=known.since_time if known else result.time if result else period.since,
            is_waiting=episode.result is None,
            is_failed_start=episode.failed_start is not None,
            untried=untried,
        )
        if result is not None:
            self._log_evidence(episode, tag)
        episode.unexplained_time = math.inf
        if result is not None and result.action not in _STARTS and not _gives_reason(cause, findings):
            episode.unexplained_time = result.time
        self._activity.needs_attention.set()

    def _log_evidence(self, episode: _Episode, tag: Tag) -> None:
        """Emit an event with the evidence, which the status drops when the fault is over."""
        lines = causes.LINE_SEPARATOR.join(episode.cause.lines if episode.cause else ())
        key = re.sub(r"\d+", "", lines)
        if lines and key not in episode.logged and len(episode.logged) < MAX_EVENTS:
            episode.logged.add(key)
            text = message("failure-evidence", tag=tag, lines=quote_output(lines))
            self._context.emit(Kind.FAILURE_EVIDENCE, Severity.INFO, text)

    def _find_period(self, resource: LocalResource, episode: _Episode, result: ActionResult | None) -> Period:
        """Return the time from the latest start, or from shortly before the failure of a running resource."""
        until = self._context.clock.time() if result is None else result.time
        if result is None:
            since = self._activity.starts.get(resource.spec.tag, until)
        elif result.action in _STARTS:
            since = until - result.took_ms / 1_000
        elif episode.result is not None and (episode.result.outcome in _FAILURES or episode.has_reason):
            since = episode.since  # The check only confirms an earlier fault.
        else:
            interval_s = (resource.spec.check_interval_ms + result.took_ms) / 1_000
            started = self._activity.starts.get(resource.spec.tag, 0.0)
            since = until - min(CRASH_PERIOD_S + interval_s, MAX_CRASH_PERIOD_S)
            since = max(since, started) if started < until else since
        return Period(since, until + JOURNAL_DELAY_S)

    def _describe_subject(
        self, resource: LocalResource, period: Period, result: ActionResult | None
    ) -> Subject:
        tag = resource.spec.tag
        kits = self._kits()
        kit = kits[tag]
        group = kit.tools.group
        is_application = _is_application(kit, resource)
        is_start = result is not None and result.action in _STARTS
        ports = [kit.detected_port()] if isinstance(kit, ServesClients) else []
        if (monitor := self._monitor_of(tag)) is not None and not monitor.probe.settings.command:
            ports.append(monitor.probe.settings.endpoint.port)
        return Subject(
            tag=tag,
            period=period,
            traces=kit.traces() if isinstance(kit, LeavesTraces) else Traces(),
            dependencies={tag, *(resource.dependencies if is_application else ())},
            storages={
                name: other.storage() for name, other in kits.items() if isinstance(other, ProvidesStorage)
            },
            command_output=self._activity.command_outputs.get(tag, "") if is_start and is_application else "",
            cgroup=group.name if isinstance(group, ResourceGroup) else "",
            pids=tuple(kit.processes()),
            ports=list(filter(None, ports)),
        )

    def _list_known(self, subject: Subject, resource: LocalResource, result: ActionResult | None) -> Findings:
        """Return the findings that need no I/O."""
        since = subject.period.since
        findings = Findings(
            detail=_describe_result(result) if result else "",
            output=result.output if result else "",
            is_start=result is None
            or result.action in _STARTS
            or self._activity.starts.get(subject.tag, 0) >= since,
            has_failed=result is None or (resource.has_failed and result.outcome in _FAILURES),
            out_of_memory=subject.traces.out_of_memory,
        )
        before = self._oom_kills.get((subject.tag, self._activity.starts.get(subject.tag, 0.0)))
        if findings.is_start and before is not None:
            findings.has_oom_kills = procfs.count_oom_kills() > before
        # The output of systemctl only refers to the journal.
        if not subject.traces.units and _is_application(self._kits()[subject.tag], resource):
            # The reason quotes what a check has printed, which is only a symptom.
            symptom = findings.output if result is not None and result.action not in _STARTS else ""
            recent = (line.text for line in self._activity.output(subject.tag) if line.time >= since)
            findings.lines = [text for text in recent if text.strip() not in symptom]
        monitor = self._monitor_of(subject.tag)
        if monitor is not None and (problem := monitor.probe.last_problem) and problem.time >= since:
            target = self._redact(monitor.probe.settings.target)
            findings.expired_target = target if problem.is_expired else ""
            # A start that has failed before its health check has a better reason than a missing response.
            started = self._activity.starts.get(subject.tag, 0.0)
            is_outranked = result is not None and result.action in _STARTS and monitor.awaited_time < started
            if problem.is_response or not is_outranked:
                findings.answer = f"{target}: {self._redact(problem.why)}"
                findings.answer_output = self._redact(problem.output)
                findings.hangs = monitor.probe.symptom is Symptom.HUNG
            findings.responds = problem.is_response
        return findings


def _describe_result(result: ActionResult) -> str:
    """Return the reason of a result. That of a check's timeout does not say what has timed out."""
    is_unanswered = (result.action, result.outcome) == (Action.CHECK.value, Outcome.TIMED_OUT.value)
    return f"it does not respond to its check ({result.why})" if is_unanswered else result.why


def _is_application(kit: Kit[Any], resource: LocalResource) -> bool:
    """Return whether a resource runs a program that has its own output and uses its dependencies' files.

    An address or a route also depends on the application's filesystems, but does not write to them.
    """
    uses_files = "files" in kit.looks_at or isinstance(kit, LeavesTraces)
    is_storage = resource.spec.replicated or isinstance(kit, ProvidesStorage)
    return uses_files and not (is_storage or kit.aws_services or resource.spec.is_address)


def _gives_reason(cause: Cause | None, findings: Findings) -> bool:
    """Return whether a cause says more than that the application has ended, or does not respond."""
    if cause is None or cause.id == causes.OBSERVED:
        return False
    return cause.id != causes.CHECK_ANSWER or findings.responds


def _is_still_better(
    known: Cause,
    new: Cause | None,
    findings: Findings,
    *,
    result: ActionResult | None,
    previous: ActionResult | None,
) -> bool:
    """Return whether a later diagnosis of the same fault has only seen less than the earlier one."""
    if known.id in (causes.DISK_FULL, causes.NO_INODES) and findings.search(NO_SPACE):
        # The filesystem may have been unmounted before it could be measured again.
        return not any(
            found.path == known.values["path"] and found.space for found in findings.filesystems
        ) and (new is None or not new.is_fact)
    if new is None:
        return not known.is_fact
    if result is None:  # A start that has got as far as its check is the better evidence.
        return False
    follows_check = previous is not None and previous.action not in _STARTS
    is_new_attempt = result.action in _STARTS and not follows_check
    if new.id != causes.OBSERVED or is_new_attempt or (new.lines and result.action in _STARTS):
        return False
    return known.id != causes.OBSERVED or (
        bool(known.lines) and not new.lines and result.action not in _STARTS
    )
