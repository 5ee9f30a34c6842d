"""Runs the second month of several applications at once, as hierarchies of one cluster."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tests.apps import damages
from tests.apps.damage_trial import try_damage
from tests.apps.damages import Damage
from tests.apps.hierarchy import Hierarchy
from tests.apps.month.administrator import Administrator
from tests.apps.month.changes import SUBJECTS, choose_changes
from tests.apps.observer import observe
from tests.apps.report import Report
from tests.apps.site import OWNER, STEP_ERRORS, Site
from tests.apps.twin import containers
from tests.apps.twin.sides import Service


@dataclass(frozen=True)
class Plan:
    """The work for each application: first a number of damages, and then the changes that it has."""

    seed: int
    changes: Collection[str]
    damages: int
    follows: bool  # Whether `kage protect` gets `--follow`, if the product has that option.


def run_month(site: Site, services: Sequence[Service], reports: Mapping[str, Report], plan: Plan) -> None:
    """Set up the cluster, and record the verdicts of all applications. Raise an error if the setup fails."""
    hierarchies = [Hierarchy(site, service, reports[service.name]) for service in services]
    containers.start(site, services)
    candidates = _own_candidates(hierarchies) if plan.damages else {}
    pool = ThreadPoolExecutor(len(services))
    try:
        runs = []
        for hierarchy in hierarchies:
            options = ["--follow"] if plan.follows else []
            # Both run as www-data, so the wiki's data may be that of nginx until the wiki is protected.
            if hierarchy.service.name == "nginx" and "dokuwiki" in reports:
                options.append("--accept /var/lib/dokuwiki")
            output = containers.protect(site, hierarchy.service, *options)
            runs.append((hierarchy, output, candidates.get(hierarchy.service, {})))
            hierarchy.report.announce("protected")
        for run in [pool.submit(_run_application, *arguments, plan) for arguments in runs]:
            run.result()
    finally:
        pool.shutdown(wait=False)  # After Ctrl-C, the threads end with the hosts.


def _own_candidates(hierarchies: Sequence[Hierarchy]) -> dict[Service, dict[str, list[Damage]]]:
    """Return the damages that affect only one application, and so cannot decide another's verdict."""
    found = {
        hierarchy.service: damages.candidates(hierarchy, observe(hierarchy)) for hierarchy in hierarchies
    }
    targets = Counter(
        target
        for groups in found.values()
        for target in {damage.target for group in groups.values() for damage in group}
    )
    return {
        service: {
            name: [damage for damage in group if targets[damage.target] == 1 and not damage.breaks_agent]
            for name, group in groups.items()
        }
        for service, groups in found.items()
    }


def _run_application(
    hierarchy: Hierarchy, output: str, candidates: dict[str, list[Damage]], plan: Plan
) -> None:
    subject = SUBJECTS[hierarchy.service.name]
    seed = f"{plan.seed} {hierarchy.service.name}"
    try:
        hierarchy.client.is_protected = True
        hierarchy.require_service(OWNER, "kage protect")
        hierarchy.expect_ready("kage protect")
        for damage in damages.choose(candidates, seed, plan.damages):
            try_damage(hierarchy, damage, seed)
        administrator = Administrator(hierarchy, subject, output, follows=plan.follows)
        administrator.run(choose_changes(subject, seed, plan.changes))
    except STEP_ERRORS as error:
        hierarchy.report.add_failure(str(error))
