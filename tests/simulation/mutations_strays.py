"""Mutants that disable the protections against resources that were started on a standby by hand."""

from agent.core.policy import initial_probes, strays
from agent.core.resources import standby_probes
from tests.simulation.mutations import Patch, mutant


@mutant
def owner_does_not_await_sweep() -> list[Patch]:
    """Let the owner start resources after maintenance before the standbys have probed theirs."""
    return [(strays, "is_unswept", lambda machine: False)]


@mutant
def owner_ignores_strays() -> list[Patch]:
    """Let the owner start resources although a standby reports a stray."""
    must_wait_for = strays._must_wait_for
    return [
        (
            strays,
            "_must_wait_for",
            lambda context, machine, report, at: (
                bool(report and report.unswept) and must_wait_for(context, machine, report, at)
            ),
        )
    ]


@mutant
def booting_standby_trusts_scripts() -> list[Patch]:
    """Make a standby check every script at startup, and remove the resource unless the check fails."""
    return [(initial_probes, "_is_foreign", lambda machine, spec, record: False)]


@mutant
def standby_skips_boot_probes() -> list[Patch]:
    """Make a standby ignore the end of its boot, so that it misses an application that started with it."""
    return [(standby_probes, "schedule_boot_probes", lambda machine, at: None)]


@mutant
def standby_stops_what_works_on_owner() -> list[Patch]:
    """Make a standby stop every resource whose check passes, whatever the owner reports."""
    return [(strays, "_stoppable", lambda machine, owner: list(machine.strays))]


@mutant
def strays_are_never_stopped() -> list[Patch]:
    """Make a standby keep its strays running after maintenance."""
    return [(standby_probes, "start_removals", lambda machine, at: [])]
