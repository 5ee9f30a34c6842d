"""The steps of `kage lab check`, and the restoration of the lab after them.

Invariants:
- A fault is injected only while the cluster is healthy and ready, and the client is measuring.
- A fault stays in place until the client has written to the new owner, or the step has failed.
- A step passes only with complete measurements that show no lost write.
"""

import sys
import time
from contextlib import suppress

from agent.cli.lab.account import Account
from agent.cli.lab.client import RunningProbe, cancel_probes
from agent.cli.lab.cluster import Cluster
from agent.cli.lab.errors import LabError
from agent.cli.lab.faults import UNDO_TIMEOUT_S, Faults
from agent.cli.lab.report import Measurement, StepReport
from agent.cli.lab.undo_log import Changes, UndoLog
from agent.system.text import sanitize

SWITCHOVER, FORCED_STOP, PARTITION = "switchover", "forced-stop", "partition"


def print_progress(text: str) -> None:
    """Print a line to stderr. A closed terminal must not prevent the restoration, so errors are ignored."""
    with suppress(OSError):
        sys.stderr.write(sanitize(text) + "\n")
        sys.stderr.flush()


class Steps:
    """The runner of the steps against one lab."""

    def __init__(self, account: Account, log: UndoLog, *, timeout_s: float, rejoin_timeout_s: float) -> None:
        self._account, self._lab, self._log = account, account.lab, log
        self._timeout_s, self._rejoin_timeout_s = timeout_s, rejoin_timeout_s
        self._cluster, self._faults = Cluster(account), Faults(account, log)

    def plan(self) -> list[StepReport]:
        """Verify that the lab can be checked, and return the steps. Each one moves the service."""
        self._faults.verify()
        owner = self._cluster.require_ready()
        standby = self._lab.peer_of(owner)
        return [
            StepReport(name=SWITCHOVER, source=owner, target=standby),
            StepReport(name=FORCED_STOP, source=standby, target=owner),
            StepReport(name=PARTITION, source=owner, target=standby),
        ]

    def describe(self, step: StepReport) -> str:
        """Return the sentences that describe a step in the plan."""
        if step.name == SWITCHOVER:
            return f"Switch {self._lab.service.hierarchy} over from {step.source} to {step.target}."
        if step.name == FORCED_STOP:
            how = "without a shutdown" if self._account.can_skip_shutdown else "with Force"
            fault = f"Stop {step.source} ({self._lab.instances[step.source]}) {how}"
            removal = "start it again"
        else:
            subnets = ", ".join(self._faults.subnets(step.source))
            fault = f"Isolate {step.source} ({subnets}) with a network ACL, so that it resets itself"
            removal = "delete the ACL"
        return f"{fault}. When {step.target} has taken over, {removal} and wait for the mirror."

    def run(self, step: StepReport, changes: Changes) -> None:
        """Run a step and record its results in `step`. Raise LabError if it fails."""
        step.outcome = "failed"
        # The confirmation prompt may have been open for a long time.
        if (owner := self._cluster.wait_until_ready(self._timeout_s)) != step.source:
            raise LabError(f"the service has moved to {owner} unexpectedly", "see `kage timeline` there")
        print_progress(f"{step.name}: moving the service from {step.source} to {step.target}")
        probe = self._start_probe(self._timeout_s)
        if step.name == SWITCHOVER:
            self._cluster.switch_over(step.source)
        elif step.name == FORCED_STOP:
            self._faults.stop(step.source, changes)
        else:
            self._faults.isolate(step.source, changes)
        self._cluster.wait_in_service(step.target, self._timeout_s)
        step.takeover = probe.finish()
        _require_intact(step.takeover)

        print_progress(f"{step.name}: waiting until {step.source} is a ready standby")
        probe, started = self._start_probe(self._rejoin_timeout_s), time.monotonic()
        self._faults.remove(changes)
        owner = self._cluster.wait_until_ready(self._rejoin_timeout_s)
        step.rejoin_ms = round(1_000 * (time.monotonic() - started))
        step.rejoin = probe.finish()
        _require_intact(step.rejoin)
        if owner != step.target:
            raise LabError(f"the service has moved back to {owner}", "see `kage timeline` there")
        step.outcome = "passed"

    def restore(self, changes: Changes) -> None:
        """Remove the faults, stop the probes, and return the service to its first owner.

        The undo log is cleared only if all of that succeeds.
        """
        print_progress(f"restoring the lab, with the service on {changes.first_owner}")
        self._faults.remove(changes)
        try:
            cancel_probes(self._account)
        except LabError as error:
            print_progress(f"cannot stop the client's probe, which will end by itself: {error.text}")
        print_progress("no fault remains; waiting until the cluster is ready")
        if (owner := self._cluster.wait_until_ready(self._rejoin_timeout_s)) != changes.first_owner:
            self._cluster.switch_over(owner)
            self._cluster.wait_in_service(changes.first_owner, self._timeout_s)
            self._cluster.wait_until_ready(self._rejoin_timeout_s)
        _require_intact(self._start_probe(0).finish())
        self._log.clear()

    def _start_probe(self, wait_s: float) -> RunningProbe:
        """Start a probe that outlives a wait of `wait_s` and the AWS calls around it."""
        return RunningProbe(self._account, wait_s + 2 * UNDO_TIMEOUT_S, self._timeout_s)


def _require_intact(measurement: Measurement) -> None:
    if measurement.outage_ms is None:
        raise LabError(
            "the service did not return for the client, although a node runs it",
            "run `kage doctor` on the owner to check the routes",
        )
    if measurement.lost_writes:
        raise LabError(
            f"the database lost acknowledged writes (at least {measurement.lost_writes})",
            "run `kage support` on both nodes, and report this",
        )
