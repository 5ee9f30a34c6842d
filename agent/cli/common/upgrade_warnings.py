"""The changelog's required actions, and the detection of those that apply to a cluster.

`REQUIRED_ACTIONS` has an entry for each row directly under "Action required" in CHANGELOG.md, for the
releases after the oldest supported one. An action applies only to an upgrade that crosses its release, so its
warning ends with that upgrade.
"""

import tomllib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import StatusReport
from agent.cli.common.database_directories import find_uncreated_directories
from agent.cli.common.derived_settings import describe_new_defaults
from agent.cli.common.left_behind import describe_left_behind
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.core.model import Resource
from agent.guided.jobs import find_job_changes
from agent.server.views.upgrade_plan import parse_release
from agent.system.files import user_paths
from agent.system.manual import page
from recovery_kits.contract import Finding

Release = tuple[int, ...]

READD_RULE = Path("/usr/lib/udev/rules.d/66-md-auto-readd.rules")  # It is part of Red Hat's mdadm package.


@dataclass(frozen=True)
class RequiredAction:
    """One row of the changelog's tables of required actions."""

    release: Release
    condition: str  # The row's first cell, without the targets of its links.
    detector: Callable[[Config], Iterable[Finding]]
    is_due_afterwards: bool = False  # Whether it is due once every node is upgraded, instead of before.

    def find(self, config: Config) -> list[Finding]:
        """Return the distinct findings of the detector."""
        return list(dict.fromkeys(self.detector(config)))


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


def find_behaviour_changes(
    config: Config, status: StatusReport, actions: Iterable[RequiredAction]
) -> Iterator[Finding]:
    """Yield what release 0.8.0 changes for an unchanged configuration, if its `actions` are yet to come."""
    if not any(action.release == _V8 and not action.is_due_afterwards for action in actions):
        return
    hierarchies = tomllib.loads(config.text).get("hierarchy", {})
    yield from _finding(
        (name for name, table in hierarchies.items() if table.get("defaults") != "0.7"),
        "the key `defaults` loses its effect, so {} will be judged more strictly. A standby is `not ready` "
        "if it filters the service's port, or lacks a file, an account or an SELinux setting that the "
        "application uses. Units that do not listen at the virtual IP address raise an alarm. A first "
        "planned move returns if the address then answers no client, and `follow` copies more files",
        "run `kage ready` and `kage status` on the owner, and resolve their notes and warnings. Leave "
        "`defaults` as it is, even if `kage doctor` of 0.7.0 recommends a value, because that release "
        f'would then kill a unit that stops slowly. See "One behaviour for every hierarchy" in '
        f"{page('CHANGELOG.md')}",
    )
    yield from describe_new_defaults(config)
    yield from describe_left_behind(config, status)
    yield from find_job_changes(config, NodeId(status.node))
    yield from _finding(
        _of_kit(config, "nfs", lambda server: server.find_writable_export_of_state()),
        "clients can change the `state` of {} through an export, so its standbys will be `not ready`",
        "set `state` to a directory outside the exports, which restarts the NFS server",
    )
    yield from _finding(
        config.affinity_ports(),
        "on AWS, the cluster will be degraded if the security groups block the `peer_port` of {}",
        "allow that TCP port between the nodes, as the new `kage aws setup` and Terraform module do",
    )
    yield from _finding(
        _of_kit(config, "mirror", lambda mirror: mirror.fast_resync),
        "fast_resync loses its effect, so {} will resync whole chunks if its bitmap is coarse. The package "
        "refuses to install while the writes for an absent target are being recorded",
        "upgrade while `kage mirror status` shows every replica in sync. To keep resyncs short, convert a "
        f'coarse bitmap; see "Shorten resyncs" in {page("docs/how-to/operate-a-mirror.md")}',
    )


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


_V8 = (0, 8, 0)

REQUIRED_ACTIONS = (
    RequiredAction(
        _V8,
        "A database whose socket, PID file or statistics are in a directory that its user cannot create",
        find_uncreated_directories,
    ),
    RequiredAction(_V8, "An NFS export behind a symbolic link that is not root's", _linked_exports),
    RequiredAction(_V8, "A mirror on RHEL or a derivative", _readded_replicas, is_due_afterwards=True),
)
