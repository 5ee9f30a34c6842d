"""Applies the rule to the damages of a standby.

Invariants:
- A damage passes only if `kage ready` fails and names it as a problem, or if the standby serves every
  acknowledged write and accepts a new one. A note counts for nothing.
- Each damage starts with the application on the first node, and with a standby that has been repaired.
"""

import time

from tests.apps import damages
from tests.apps.damages import Damage
from tests.apps.hierarchy import CACHE_EXPIRY_S, SETTLING_S, Hierarchy, problems
from tests.apps.report import Outcome
from tests.apps.site import OWNER, STANDBY, eventually

TAKEOVER_TIMEOUT_S = 60  # For a damaged node to serve the client, or for `kage switchover` to end.


def try_damage(hierarchy: Hierarchy, damage: Damage, seed: str) -> None:
    """Damage the standby, record the verdict, and repair the standby."""
    hierarchy.site.note(f"Damage {damage}")
    with damages.applied(hierarchy.site, damage, seed):
        outcome = _ask(hierarchy, damage) or _take_over(hierarchy, damage)
        hierarchy.report.add_outcome(outcome)
    if outcome.verdict != "caught":
        # A blocked port fails the node's trial even if the client has used another one, as Samba's does.
        has_failed = outcome.verdict == "fatal" or damage.kind == "firewall"
        _return_to_owner(hierarchy, damage, has_failed=has_failed)
    hierarchy.expect_ready(f"the repair of {damage}")


def _ask(hierarchy: Hierarchy, damage: Damage) -> Outcome | None:
    """Return the outcome if `kage ready` names the damage in a problem that it did not have before."""
    known = problems(hierarchy.baseline)
    found = list[str]()

    def is_named() -> bool:
        found.extend(
            line for line in problems(hierarchy.ready()) if line not in known and damage.is_named_in(line)
        )
        return bool(found)

    time.sleep(CACHE_EXPIRY_S)
    eventually(is_named, SETTLING_S if damage.breaks_agent else 0, 10)
    return Outcome(str(damage), "caught", found[0]) if found else None


def _take_over(hierarchy: Hierarchy, damage: Damage) -> Outcome:
    """Move the application to the damaged standby. A switchover costs much less than a power cut."""
    site = hierarchy.site
    service = hierarchy.service
    timeout_s = TAKEOVER_TIMEOUT_S
    if damage.breaks_agent:
        site.cut_power(OWNER)
    else:
        move = site.run(OWNER, f"kage switchover {service.name} --force --timeout {TAKEOVER_TIMEOUT_S}s")
        if site.address_holder(service.virtual_ip) != STANDBY:
            return Outcome(str(damage), "fatal", move.output.partition("kage: ")[2].partition("\n")[0])
        timeout_s = 15
    if hierarchy.client.is_served_by(STANDBY, timeout_s):
        return Outcome(str(damage), "harmless")
    return Outcome(str(damage), "fatal", " ".join(hierarchy.client.failure.split()))


def _return_to_owner(hierarchy: Hierarchy, damage: Damage, *, has_failed: bool) -> None:
    site = hierarchy.site
    if not site.boxes[OWNER].is_running:
        site.cut_power(OWNER)
        site.boot(OWNER)
    if has_failed:
        site.run(STANDBY, f"systemctl reset-failed {hierarchy.service.units}")
        hierarchy.clear_failures()
    hierarchy.force_to(OWNER)
    if has_failed and hierarchy.ready().code > hierarchy.baseline.code:  # The standby must prove its repair.
        hierarchy.force_to(STANDBY)
        hierarchy.force_to(OWNER)
    hierarchy.require_service(OWNER, f"the repair of {damage}")
