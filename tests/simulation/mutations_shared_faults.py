"""Mutants that let the cluster prolong or worsen a fault that all nodes share."""

from agent.core.policy.failures import failover, shared_faults
from agent.core.resources.machine import HierarchyMachine
from tests.simulation.mutations import Patch, mutant


@mutant
def stopped_resource_backs_off() -> list[Patch]:
    """Retry a resource that is down as rarely as one that is still running."""
    retry = failover._retry_automatically

    def retry_after_backoff(machine: HierarchyMachine, *, including_running: bool) -> None:
        if including_running:
            retry(machine, including_running=True)

    return [(failover, "_retry_automatically", retry_after_backoff)]


@mutant
def failure_outlasts_shared_fault() -> list[Patch]:
    """Keep a standby ineligible for all of `failure_timeout`, although the fault has ended on the owner."""
    return [(shared_faults, "STABLE_MS", 3_600_000)]


@mutant
def futile_failover_is_repeated() -> list[Patch]:
    """Fail over whenever another node's failure record expires."""
    return [(shared_faults, "futile_targets", lambda context, machine, tag, at: [])]


@mutant
def address_waits_for_health() -> list[Patch]:
    """Keep the address of a degraded hierarchy down until the application passes its health check."""
    return [(HierarchyMachine, "_tolerates_errors", lambda machine, spec, dependency: False)]
