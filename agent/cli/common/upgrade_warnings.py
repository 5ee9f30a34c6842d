"""The changelog's required actions, and the detection of those that apply to a cluster.

`REQUIRED_ACTIONS` has an entry for each row under "Action required" or "Recommended checks" in CHANGELOG.md
and docs/reference/earlier-releases.md, from release 0.4.0 on. An action applies only to an upgrade that
crosses its release, so its warning ends with that upgrade.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import StatusReport
from agent.api.reports.balancers import BALANCERS
from agent.api.views.upgrade_plan import parse_release
from agent.aws.metadata import DISABLED_VARIABLE
from agent.cli.common.config_file import AGENT_TIMEOUT_S
from agent.cli.common.database_directories import find_uncreated_directories
from agent.config.model import Config
from agent.core.model import Resource
from agent.doctor.checks import uses_aws
from agent.doctor.leftovers import has_moved_data
from agent.pools.health import PolicyMode
from agent.system import user_paths
from agent.system.environment_file import environment_path, read_variables
from recovery_kits.contract import Finding

Release = tuple[int, ...]

READD_RULE = Path("/usr/lib/udev/rules.d/66-md-auto-readd.rules")  # It is part of Red Hat's mdadm package.


@dataclass(frozen=True)
class Undetectable:
    """The reason why neither the configuration nor the host shows whether an action applies."""

    reason: str


@dataclass(frozen=True)
class RequiredAction:
    """One row of the changelog's tables of required actions."""

    release: Release
    condition: str  # The row's first cell, without the targets of its links.
    detector: Callable[[Config], Iterable[Finding]] | Undetectable
    is_due_afterwards: bool = False  # Whether it is due once every node is upgraded, instead of before.
    is_advice: bool = False  # Whether the upgrade works without it.

    def find(self, config: Config) -> list[Finding]:
        """Return the distinct findings of the detector, if the action has one."""
        return [] if isinstance(self.detector, Undetectable) else list(dict.fromkeys(self.detector(config)))


def crossed_actions(status: StatusReport, target: Release = ()) -> list[RequiredAction]:
    """Return the actions of the releases after that of the oldest node, up to `target` if it is known.

    Once every node runs `target`, return those of its actions that are due then.
    """
    installed = {parse_release(node.version) for node in status.nodes if node.version}
    if installed == {target}:
        return [
            action for action in REQUIRED_ACTIONS if action.release == target and action.is_due_afterwards
        ]
    return [
        action
        for action in REQUIRED_ACTIONS
        if any(release < action.release for release in installed) and (not target or action.release <= target)
    ]


def find_upgrade_warnings(config: Config, socket: Path) -> list[Finding]:
    """Return the detected actions that are due before the remaining nodes of the cluster are upgraded."""
    try:
        actions = crossed_actions(AgentClient(socket).status())
    except ApiError:
        return []
    return [found for action in actions if not action.is_due_afterwards for found in action.find(config)]


def find_scripts_without_probes(config: Config) -> Iterator[Finding]:
    """Yield a note about the `generic` resources that are in neither `probe_include` nor `probe_exclude`."""
    yield from _finding(
        _resources(config, lambda resource: resource.is_probed_after_boot),
        "standbys run the quick_check of {} at most after a boot and after maintenance, and leave a second "
        "instance running",
        "do not start such an application at boot. If its check tests something remote or starts the "
        "application, list the resource in the hierarchy's probe_exclude. Otherwise, list it in "
        "probe_include for periodic probes, once no node is older than 0.4.0",
    )


def describe_script_probes(config: Config, socket: Path) -> list[str]:
    """Return notes on how standbys probe the `generic` resources, and on those that they cannot watch."""
    findings = list(find_scripts_without_probes(config))
    if not findings:
        return []
    known = set[str]()
    with suppress(ApiError):
        hierarchies = AgentClient(socket, AGENT_TIMEOUT_S).status().hierarchies
        known = {item.tag for view in hierarchies for item in view.resources if item.has_footprint}
    findings += _finding(
        _resources(config, lambda resource: resource.is_probed_after_boot and resource.tag not in known),
        "{}: not watched for a second instance after a standby's boot, because no port or process of the "
        "owner's instance is known",
        "check again while the service runs and every node is upgraded. If this note remains, add a "
        "health-check on the application's local port, or enable periodic probes",
    )
    return [f"{finding.problem}: {finding.remedy}" for finding in findings]


def _finding(tags: Iterable[str], problem: str, remedy: str) -> Iterator[Finding]:
    """Yield one finding whose `problem` names all `tags` in place of "{}", or none if there are no tags."""
    if names := ", ".join(tags):
        yield Finding(problem.format(names), remedy, note=True)


def _resources(config: Config, matches: Callable[[Resource], bool]) -> list[str]:
    """Return the tags of the hierarchies' resources that match."""
    return [item.tag for spec in config.cluster.hierarchies for item in spec.resources if matches(item)]


def _of_kit(config: Config, kit: str, matches: Callable[[Any], object]) -> list[str]:
    """Return the tags of the hierarchies' resources of `kit` whose parameters match on some node."""
    return _resources(
        config,
        lambda item: item.kit == kit and any(map(matches, config.resources[item.tag].parameters.values())),
    )


def _disabled_metadata(config: Config) -> Iterator[Finding]:
    variables = dict[str, str]()
    with suppress(OSError):  # `kage doctor` reports an unreadable file.
        variables, _ = read_variables()
    if variables.get(DISABLED_VARIABLE, "").lower() == "true" and uses_aws(config):
        yield Finding(
            f"{environment_path()} sets {DISABLED_VARIABLE}=true, which now applies to every request",
            "remove the line on every node",
            note=True,
        )


def _slow_warm_up(config: Config) -> Iterator[Finding]:
    tracked = _resources(config, lambda resource: resource.tracked)
    tags = [
        setup.tag
        for setup in config.resources.values()
        if not setup.has_start_timeouts
        and setup.tag not in tracked
        and any(
            check.check not in ("tcp", "command") and not check.command and check.start_timeout_ms is None
            for check in setup.health_checks.values()
        )
    ]
    return _finding(
        tags,
        "a start of {} can now fail if its health check gets HTTP errors other than 503 for over 30 s",
        "if the application warms up for that long, set its timeouts.restore, or "
        "health-check.start_timeout once no node is older than 0.4.0",
    )


def _only_reported(config: Config) -> Iterator[Finding]:
    return _finding(
        _resources(config, lambda resource: resource.notify_only),
        "a failure of {} is now only reported, because local_recovery and failover are both false",
        "enable local_recovery if the resource must be restarted",
    )


def _asynchronous_mirrors(config: Config) -> Iterator[Finding]:
    return _finding(
        _of_kit(config, "mirror", lambda mirror: mirror.mode == "async"),
        "the relay of the asynchronous mirror {} now locks its memory",
        "allow max_lag_bytes of RAM for each target",
    )


def _balancer_pools(config: Config) -> list[tuple[str, Any]]:
    return [
        (setup.tag, parameters.pool)
        for setup in config.resources.values()
        if setup.kit in BALANCERS
        for parameters in setup.parameters.values()
    ]


def _tcp_rules(config: Config) -> Iterator[Finding]:
    for tag, pool in _balancer_pools(config):
        for rule in pool.rules if pool.settings.protocol != "http" else ():
            yield Finding(
                f"the rule {rule.name} names the TCP load balancer {tag}, which ignores it up to release "
                "0.3.0. On an upgraded node, the enabled rule closes the connections that match it",
                f"unless you intend that, delete the rule or list only other load balancers in it before "
                f"{tag} moves to an upgraded node",
                note=True,
            )


def _response_time_policies(config: Config) -> Iterator[Finding]:
    timed = {  # The managed pools whose response time a load balancer measures.
        served.name
        for _, pool in _balancer_pools(config)
        if pool.settings.protocol == "http"
        for served in pool.with_others
        if served.is_placed
    }
    for policy in (setup.policy for setup in config.health):
        pools = ", ".join(sorted(timed.intersection(policy.of)))
        if pools and policy.slower_than_ms is not None and policy.mode is PolicyMode.AUTOMATIC:
            yield Finding(
                f"the health policy {policy.name} may begin to restart instances of {pools}: from release "
                "0.4.0, slower_than needs only ten requests a minute instead of thousands in total",
                "compare slower_than with the response times in `kage pools`, and raise it or set "
                'mode = "monitor" if they exceed it in normal operation',
                note=True,
            )


def _tagged_route_tables(config: Config) -> Iterator[Finding]:
    return _finding(
        _of_kit(config, "route", lambda route: route.tag),
        "a route table of {} that loses its tag now counts as drift",
        "to exclude a table, give the tag another value, such as off, and delete the route",
    )


def _prepared_account(config: Config) -> Iterator[Finding]:
    return _finding(
        _of_kit(config, "route", lambda route: route.setup_tag),
        "the role from an earlier `kage aws setup` may not delete the routes of {}",
        "repeat `kage aws setup` with the new release",
    )


def _slow_resyncs(config: Config) -> Iterator[Finding]:
    return _finding(
        _of_kit(config, "mirror", lambda mirror: not mirror.fast_resync),
        "the resyncs of {} can be shortened",
        "convert a coarse bitmap as `kage doctor` advises; only a bitmap that stays coarse needs fast_resync",
    )


def _unguarded_units(config: Config) -> Iterator[Finding]:
    return _finding(
        _of_kit(config, "systemd", lambda service: not service.guard),
        "nothing prevents a start of {} on a standby",
        "to add a start guard, set guard = true, and then enable the unit on every node",
    )


def _scripts_at_boot(config: Config) -> Iterator[Finding]:
    return _finding(
        _resources(config, lambda resource: resource.is_probed_after_boot),
        "a standby no longer stops {} if the application starts at boot",
        "disable that start. For periodic probes, add the resource to the hierarchy's probe_include once "
        "every node is upgraded",
    )


def _exposed_originals(_config: Config) -> Iterator[Finding]:
    if has_moved_data():
        yield Finding(
            "`kage protect` or `kage unprotect` may have left a copy beside the data, where a web server can "
            "publish it",
            "run `sudo kage doctor` on every node, and then the commands that it prints",
            note=True,
        )


def _unverified_mirrors(config: Config) -> Iterator[Finding]:
    return _finding(
        _resources(config, lambda resource: resource.kit == "mirror"),
        "a fault of an earlier release may have left the replicas of {} different",
        'run `kage mirror verify TAG`, and see "Check mirrors" in the changelog of 0.6.0',
    )


def _mirrors_at_boot(config: Config) -> Iterator[Finding]:
    return _finding(
        _resources(config, lambda resource: resource.kit == "mirror"),
        "on Debian and Ubuntu, the initramfs may let mdadm take the disk of {} at boot",
        "run `kage doctor` on each of its nodes, and then any command that it prints for the initramfs",
    )


def _repaired_replicas(config: Config) -> Iterator[Finding]:
    return _finding(
        _resources(config, lambda resource: resource.kit == "mirror"),
        "in an earlier release, `kage mirror full-resync` may have had no effect on {}",
        "if you have repaired a replica with that command, run `kage mirror verify TAG`",
    )


def _readded_replicas(config: Config) -> Iterator[Finding]:
    return _finding(
        _resources(config, lambda resource: resource.kit == "mirror" and READD_RULE.exists()),
        "udev may have added a replica of {} that an earlier release then took for in sync",
        "run `kage mirror verify TAG`",
    )


def _linked_exports(config: Config) -> Iterator[Finding]:
    def is_linked(parameters: Any) -> bool:
        try:
            for path in (parameters.state, *(export.path for export in parameters.each_export())):
                user_paths.resolve(Path(path))
        except PermissionError:
            return True
        return False

    return _finding(
        _of_kit(config, "nfs", is_linked),
        "{} will no longer start, because a symbolic link that is not root's leads to one of its directories",
        "name the real directory, or run `chown -h root LINK`",
    )


_V4, _V5 = (0, 4, 0), (0, 5, 0)
_V6 = (0, 6, 0)
_V7 = (0, 7, 0)
_V8 = (0, 8, 0)
_OUTSIDE = Undetectable("the cluster does not know the programs that call it")

REQUIRED_ACTIONS = (
    RequiredAction(_V4, "`AWS_EC2_METADATA_DISABLED=true` on a node that uses AWS", _disabled_metadata),
    RequiredAction(_V4, "A `generic` application that starts at boot", _scripts_at_boot),
    RequiredAction(
        _V4,
        "An application that answers its health check with errors other than 503 for over 30 s while it "
        "warms up",
        _slow_warm_up,
    ),
    RequiredAction(
        _V4,
        "A resource with `local_recovery = false` and `failover = false` that must be restarted",
        _only_reported,
    ),
    RequiredAction(_V4, "An asynchronous mirror", _asynchronous_mirrors),
    RequiredAction(_V4, "A monitor that runs `kage status --check`", _OUTSIDE),
    RequiredAction(_V4, "A script that must leave or switch over regardless of the risk", _OUTSIDE),
    RequiredAction(_V4, "A rule that names a TCP load balancer in `balancers`", _tcp_rules),
    RequiredAction(_V4, "A health policy with `slower_than`", _response_time_policies),
    RequiredAction(
        _V4,
        "A script in a container that restarts a protected application with `kill -9`",
        Undetectable("the configuration does not name such a script"),
    ),
    RequiredAction(_V4, "A procedure that excludes a route table by removing its tag", _tagged_route_tables),
    RequiredAction(
        _V4,
        "A cluster deployed from the Terraform example `efs` or `existing-vpc`",
        Undetectable("the nodes do not have the Terraform code"),
    ),
    RequiredAction(_V4, "An account prepared by `kage aws setup`", _prepared_account, is_due_afterwards=True),
    RequiredAction(_V4, "A mirror", _slow_resyncs, is_due_afterwards=True),
    RequiredAction(_V4, "A `systemd` resource", _unguarded_units, is_due_afterwards=True),
    RequiredAction(
        _V5,
        "A `generic` resource whose `quick_check` starts the application",
        find_scripts_without_probes,
        is_advice=True,
    ),
    RequiredAction(
        _V5,
        "Data that `kage protect` or `kage unprotect` has moved",
        _exposed_originals,
        is_due_afterwards=True,
        is_advice=True,
    ),
    RequiredAction(_V6, "A mirror", _unverified_mirrors, is_due_afterwards=True, is_advice=True),
    RequiredAction(
        _V7, "A mirror on Debian or Ubuntu", _mirrors_at_boot, is_due_afterwards=True, is_advice=True
    ),
    RequiredAction(
        _V7,
        "A replica that you have repaired with `kage mirror full-resync`",
        _repaired_replicas,
        is_due_afterwards=True,
        is_advice=True,
    ),
    RequiredAction(
        _V8,
        "A database whose socket, PID file or statistics are in a directory that its user cannot create",
        find_uncreated_directories,
    ),
    RequiredAction(_V8, "An NFS export behind a symbolic link that is not root's", _linked_exports),
    RequiredAction(_V8, "A mirror on RHEL or a derivative", _readded_replicas, is_due_afterwards=True),
)
