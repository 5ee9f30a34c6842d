"""`kage upgrade --plan`: print the commands for a rolling upgrade of the cluster, in execution order."""

from __future__ import annotations

import sys
import tomllib
from argparse import Namespace
from pathlib import Path

from agent import version
from agent.api.client import AgentClient
from agent.api.reports import ConfigReport, StatusReport, UpgradeStep
from agent.api.reports.balancers import BALANCERS
from agent.api.views.upgrade_plan import package_release, parse_release, upgrade_blockers, upgrade_steps
from agent.cli import exits
from agent.cli.common.proxy_warnings import find_proxy_warnings
from agent.cli.common.upgrade_warnings import Undetectable, crossed_actions
from agent.cli.ui.terminal import print_error, print_json
from agent.config.additions import RELEASED_VERSIONS, find_additions
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.system.manual import page
from agent.system.text import sanitize, shell_word
from recovery_kits.contract import Finding
from recovery_kits.registry import kits


def show_plan(options: Namespace) -> int:
    """Print the warnings to resolve first, and then each node's upgrade commands, without running them."""
    client = AgentClient(options.socket)
    status, active = client.status(), client.config()
    warnings = _downgrade_warnings(active, str(options.package))
    warnings += _bitmap_warnings(client, status, str(options.package))
    warnings += _upgrade_warnings(status, active, str(options.package), options.socket)
    steps = list(upgrade_steps(status, str(options.package)))
    if options.json:
        print_json(steps)
        for warning in warnings:
            print_error(warning)
    else:
        sys.stdout.write(sanitize(_format_plan(steps, [*upgrade_blockers(status, active.notes), *warnings])))
    return exits.OK


def _downgrade_warnings(active: ConfigReport, package: str) -> list[str]:
    """Return a warning for each active setting that is newer than the release of `package`."""
    if not (release := package_release(package)):
        is_placeholder = "VERSION" in package
        return [] if is_placeholder else ["To check a downgrade, give the package its original file name."]
    protocol_version = RELEASED_VERSIONS.get(release[:2])
    if protocol_version is None:
        return []
    additions = find_additions(tomllib.loads(active.text))
    warnings = [
        f"Resolve before downgrading: the older release does not support {setting}"
        for setting, since in additions.items()
        if since > protocol_version
    ]
    advice = f"These settings can stop the agent or the service. See {page('docs/how-to/upgrade.md')}."
    return [*warnings, advice] if warnings else []


def _bitmap_warnings(client: AgentClient, status: StatusReport, package: str) -> list[str]:
    """Return the steps for each mirror whose bitmap a release before 0.5.0 does not support."""
    has_mirror = any(resource.replicated for view in status.hierarchies for resource in view.resources)
    if not has_mirror or not () < package_release(package) < (0, 5):
        return []
    warnings = []
    for mirror in client.mirrors():
        details = mirror.nodes[mirror.owner].details if mirror.owner else None
        bitmap, tag = details.bitmap if details else None, mirror.tag
        convert = f"kage mirror rebuild-bitmap {tag} --kind coarse"
        if bitmap is None:
            warnings.append(f"If {tag} has a fine bitmap, start the mirror and run {convert}")
        elif bitmap.fine or bitmap.wrapped:
            steps = f"{convert}, and then " if bitmap.fine else ""
            warnings.append(
                f"Resolve before downgrading: the older release does not support the fine bitmap of {tag}, "
                f"and would stop the service. Run {steps}kage switchover {mirror.hierarchy}"
            )
    return warnings


def _upgrade_warnings(status: StatusReport, active: ConfigReport, package: str, socket: Path) -> list[str]:
    """Return the required actions of the releases that the upgrade crosses, and what cannot be checked."""
    target, lines = package_release(package), list[str]()
    if target[:2] > parse_release(version())[:2]:
        lines.append(
            f"This command is from version {version()}, and does not know the required actions of the "
            f"package's release. Run the package's own command, "
            f"as {page('docs/how-to/upgrade.md')} describes."
        )
    actions = crossed_actions(status, target)
    kinds = {resource.kit for view in status.hierarchies for resource in view.resources}
    if not actions and kinds.isdisjoint(BALANCERS):
        return lines
    if missing := sorted(kinds.difference(kits())):  # An unpacked package has only the built-in kits.
        cause = f"this command lacks the kit {', '.join(missing)}"
        command = f"pip --python {shell_word(sys.executable)} install --no-deps KIT_DIRECTORY"
        return [*lines, f"The required actions cannot be checked, because {cause}. Add it with: {command}"]
    try:
        config = parse(active.text, Path(active.source), kits(), None)
    except ConfigError:  # The text may be masked, or come from a later release.
        return [
            *lines,
            "The required actions cannot be checked. Run this command as root on the newest node.",
        ]
    lines += map(_describe, find_proxy_warnings(config, socket))
    for action in sorted(actions, key=lambda action: action.is_due_afterwards):
        when = "After every node has" if action.is_due_afterwards else "Before you install"
        heading = f"{when} {'.'.join(map(str, action.release))}{' (advice)' if action.is_advice else ''}"
        lines += [f"{heading}: {_describe(finding)}" for finding in action.find(config)]
    undetectable = [action.condition for action in actions if isinstance(action.detector, Undetectable)]
    if undetectable:
        notes = page("docs/reference/earlier-releases.md")  # All such actions belong to release 0.4.0.
        lines.append(f'See "Action required" in {notes} if you have any of these, which cannot be detected:')
    return [*lines, *(f"- {condition}" for condition in undetectable)]


def _describe(finding: Finding) -> str:
    return f"{finding.problem}. Remedy: {finding.remedy}."


def _format_plan(steps: list[UpgradeStep], warnings: list[str]) -> str:
    lines = [f"# {warning}" for warning in warnings]
    for step in steps:
        runs = f"runs {', '.join(step.runs)}" if step.runs else "runs no hierarchies"
        head = f"# {step.node}, {step.version or 'version unknown'}, {runs}"
        lines += [f"{head}: {step.why_not}" if step.why_not else head, *step.commands]
    lines += [
        (
            "# Continue with the next node when `kage status` shows the previous one as up, with no new "
            "warnings."
        )
    ]
    return "\n".join(lines) + "\n"
