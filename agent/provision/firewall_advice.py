"""The advice of `kage init` and `kage join` about ports that this host's firewall blocks."""

from collections.abc import Iterable

from agent.doctor.contract import DoctorOutcome, DoctorVerdict
from agent.doctor.firewall import Need, check_firewalls
from agent.terminal.output import print_error


def find_firewall_advice(needs: Iterable[Need]) -> list[DoctorVerdict]:
    """Return the verdicts on the ports that are, or may be, blocked."""
    return [verdict for verdict in check_firewalls(needs) if verdict.outcome is not DoctorOutcome.OK]


def warn_about_firewall(needs: Iterable[Need]) -> None:
    """Print a warning to stderr for the ports that are, or may be, blocked."""
    for verdict in find_firewall_advice(needs):
        print_error(f"warning: {verdict.text}", verdict.remedy)
