"""`kage start --all` and `kage stop --all`: watch the agent start or stop all hierarchies and pools.

Ctrl-C cancels the remaining steps. Any other end of the command leaves them to the agent.
"""

from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import MoveReport
from agent.api.reports.commands import SequenceReport
from agent.health.goals import Observation
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
from agent.terminal.waiting.kills import KillReporter
from agent.terminal.waiting.polling import NO_RESPONSE, Waiter


class _Watcher:
    """Requests a sequence and prints its progress."""

    def __init__(self, options: Namespace, *, up: bool) -> None:
        self._client, self._timeout_ms = AgentClient(options.socket), options.timeout
        self._up, self._do, self._quiet = up, "start" if up else "stop", options.json
        self._printed = 0
        self._report = self._client.begin_sequence(self._do, timeout_ms=self._timeout_ms)

    def run(self) -> int:
        """Poll until each operation has finished or failed, and return the exit code."""
        # Each operation has its own timeout. This one applies to an agent that does not respond.
        waiter = Waiter(idle_s=self._timeout_ms / 1_000 if self._timeout_ms else None, interrupt_hint="")
        kills = KillReporter(self._client)
        try:
            result, _ = waiter.until(self._fetch, self._print_progress)
        except NO_RESPONSE:
            self._report_unfinished("the agent is not responding")
            raise
        except KeyboardInterrupt:
            self._interrupt()
            raise
        if not self._up:
            kills.report()
        code = self._report_result(round(result.took_s * 1_000), kills)
        kills.print_last_line(json=self._quiet)
        return code

    def _fetch(self) -> SequenceReport:
        client = self._client
        try:
            return client.sequence(self._report.id)
        except NO_RESPONSE:
            raise
        except ApiError:  # The agent has restarted, and has forgotten the sequence.
            self._printed = 0
            return client.begin_sequence(self._do, timeout_ms=self._timeout_ms)

    def _print_progress(self, report: SequenceReport) -> Observation:
        for is_failure, text in () if self._quiet else report.log[self._printed :]:
            (print_error if is_failure else print_line)(text)
        self._report, self._printed = report, len(report.log)
        return Observation(reached=report.finished, active=True)

    def _interrupt(self) -> None:
        try:
            self._report = self._client.sequence(self._report.id, cancel=True)
        except ApiError as error:
            print_error(f"the agent may continue with the remaining work: {error.text}")
        self._report_unfinished("interrupted")

    def _report_unfinished(self, reason: str) -> None:
        """Print which operations are still running and which were not started, and how to resume."""
        running, pending = self._report.running, self._report.waiting
        details = [
            *([f"still in progress on the cluster: {', '.join(running)}"] if running else []),
            *([f"not yet processed: {', '.join(pending)}"] if pending else []),
        ]
        print_error(f"{reason}: {'; '.join(details)}", f"to resume, run: kage {self._do} --all")

    def _report_result(self, took_ms: int, kills: KillReporter) -> int:
        state, failed = "in service" if self._up else "out of service", self._report.failed
        subject = "Everything else" if self._report.held else "Everything"
        text = f"still not {state}: {', '.join(failed)}" if failed else f"{subject} is {state}."
        if self._quiet:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in failed.items())
            report = MoveReport(accepted=True, reached=not failed, text=reasons or text, took_ms=took_ms)
            print_json(kills.annotate(report))
        elif failed:
            print_error(text, "`kage status` and `kage pools` show the current state")
        else:
            print_line(
                text if self._up else f"{text} To start the stopped services again, run: kage start --all"
            )
        return exits.OK if not failed else exits.TIMED_OUT if self._report.timed_out else exits.REFUSED


def start(options: Namespace) -> int:
    """Run `kage start --all`: start everything that `kage stop --all` stopped."""
    return _Watcher(options, up=True).run()


def stop(options: Namespace) -> int:
    """Run `kage stop --all`: stop every hierarchy and pool that is in service."""
    return _Watcher(options, up=False).run()
