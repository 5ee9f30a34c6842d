"""Discovers a pool's backends by EC2 tag, and tracks which of them are leaving their Auto Scaling group.

Invariants:
- The last discovered list is stored on disk. It stays in use, also after a restart, while AWS is unreachable
  or returns no instances.
- Only instances in the pool's `vpcs`, by default this node's VPC, are discovered. While that VPC is unknown,
  the stored list stays unchanged.
- A takeover does not wait for AWS if this node has discovered backends before.
"""

import asyncio
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from agent.aws import AwsError
from agent.config.schema.balancer_pools import Pool, PoolMember
from agent.config.toml.host_port import HostPort
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import Finding, Tools
from recovery_kits.haproxy.updates.member_names import MemberNames

REFRESH_INTERVAL_S = 30.0
IN_SERVICE, TERMINATING_WAIT = "InService", "Terminating:Wait"  # Lifecycle states of Auto Scaling.
# The stored state of an instance that has the group's tag but is not listed in the group, because it was just
# detached or is in the warm pool.
_NOT_IN_GROUP = "not in the group"
_MAX_NAMED_INSTANCES = 10  # A warning only counts any further excluded instances.


class DiscoveredBackend(msgspec.Struct, frozen=True, kw_only=True):
    """A backend that was discovered in EC2, with its instance ID and Auto Scaling lifecycle state."""

    at: str  # The address and port, in the format of the `members` key.
    instance: str
    state: str = IN_SERVICE

    @property
    def is_leaving(self) -> bool:
        """Return whether the backend's instance is leaving its Auto Scaling group and should be drained."""
        return self.state != IN_SERVICE


class BackendDiscovery:
    """Discovers the backends of one pool in AWS, or resolves the DNS names in its `members` list."""

    def __init__(self, pool: Pool, tools: Tools) -> None:
        self._pool, self._tools = pool, tools
        self._file = tools.site.state_dir / "haproxy" / "members" / tools.tag / f"{pool.name}.json"
        self.names = MemberNames(pool, self._file.with_suffix(".names"))
        self._next_refresh_s = 0.0
        self._node_vpc: str | None = None  # An instance never changes its VPC.
        # The warning about excluded instances or an unknown VPC, as of the last query.
        self.warning: Finding | None = None

    async def refresh(self) -> None:
        """Query AWS for the backends if the refresh interval has elapsed, and store any changes.

        This makes up to two AWS calls, and a third until this node's VPC is known. Raise OSError if the
        stored list cannot be read or written.
        """
        if self._pool.settings.members_by is None or time.monotonic() < self._next_refresh_s:
            return
        self._next_refresh_s = time.monotonic() + REFRESH_INTERVAL_S
        previous = await asyncio.to_thread(self.stored_backends)
        running, excluded = await self._running_instances()
        discovered = (
            await self._with_lifecycle_states(running, previous)
            if running and self._pool.settings.group
            else running
        )
        if not discovered:  # The stored list stays in use, but may predate the restriction to a VPC.
            discovered = {
                name: backend for name, backend in previous.items() if backend.instance not in excluded
            }
        if discovered and discovered != previous:
            await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(discovered))
            names = (
                f"{name} ({backend.state})" if backend.is_leaving else name
                for name, backend in discovered.items()
            )
            self._tools.log(f"discovered the backends of {self._pool.name}: {', '.join(names)}")

    async def findings(self) -> list[Finding]:
        """Query AWS, and report excluded instances, an unknown VPC or unresolved names as a note."""
        if self._pool.settings.members_by is None:
            return await self.names.findings()
        await self._running_instances()
        return [] if self.warning is None else [self.warning]

    def stored_backends(self) -> Mapping[str, DiscoveredBackend]:
        """Return the last discovered backends by name, or {} if the pool has a static `members` list.

        Performs blocking disk I/O and may raise OSError.
        """
        return {} if self._pool.settings.members_by is None else _read(self._file)

    async def resolved_pool(self) -> Pool:
        """Return the pool with the last discovered backends as its static `members` list.

        If no backends are stored, try to discover them first. If there are still none, return the pool
        unchanged, without backends. May raise OSError.
        """
        settings = self._pool.settings
        if settings.members_by is None:
            pool = await self.names.resolved_pool()
            self._set_warning(self.names.warning)
            return pool
        if not (discovered := await asyncio.to_thread(self.stored_backends)):
            await self.refresh()
            discovered = await asyncio.to_thread(self.stored_backends)
        if not discovered:
            return self._pool
        members = tuple(backend.at for backend in discovered.values())
        return replace(
            self._pool, settings=replace(settings, members=members, members_by=None, port=None, vpcs=())
        )

    async def _running_instances(self) -> tuple[dict[str, DiscoveredBackend], Collection[str]]:
        """Return the running instances with the pool's tag in its VPCs, and the IDs of those in other VPCs.

        Both are empty if an AWS call fails. The backends are sorted by name, so that all nodes generate the
        same HAProxy configuration. Also update `warning`.
        """
        settings = self._pool.settings
        name, value = settings.tag
        filters = [
            {"Name": f"tag:{name}", "Values": [value]},
            {"Name": "instance-state-name", "Values": ["running"]},
        ]
        try:
            response = await self._tools.aws.ec2("describe_instances", Filters=filters)
        except AwsError as error:
            self._tools.log(
                f"cannot discover the backends of {self._pool.name}; keeping the previous list: {error}"
            )
            return {}, ()
        if not (vpcs := settings.vpcs or await self._default_vpcs()):
            return {}, ()
        instances = _instances(response)
        excluded = {
            instance["InstanceId"]: instance.get("VpcId", "no VPC")
            for instance in instances
            if instance.get("VpcId") not in vpcs
        }
        self._set_warning(self._exclusion_warning(excluded, vpcs, len(instances)) if excluded else None)
        backends = dict[str, DiscoveredBackend]()
        for instance in instances:
            if instance["InstanceId"] not in excluded and (address := instance.get("PrivateIpAddress")):
                endpoint = HostPort(address, settings.port or 0)
                backends[PoolMember(endpoint).name] = DiscoveredBackend(
                    at=str(endpoint), instance=instance["InstanceId"]
                )
        return dict(sorted(backends.items())), excluded.keys()

    async def _default_vpcs(self) -> tuple[str, ...]:
        """Return this node's VPC. If it cannot be determined, set `warning` and return nothing."""
        if self._node_vpc is None:
            try:
                instance_id = (await self._tools.aws.identity()).instance_id
                response = await self._tools.aws.ec2("describe_instances", InstanceIds=[instance_id])
                self._node_vpc = next((instance.get("VpcId") for instance in _instances(response)), None)
                reason = f"EC2 reports no VPC for {instance_id}"
            except AwsError as error:
                reason = f"{error.operation}: {error.code}"
            if self._node_vpc is None:
                text = (
                    f"cannot discover the backends of {self._pool.name}, because the VPC of this node is "
                    f"unknown ({reason}); the previous list, if any, stays in use"
                )
                remedy = f"name the VPCs of the backends with `vpcs` in [pool.{self._pool.name}]"
                self._set_warning(Finding(text, remedy, note=True))
                return ()
        return (self._node_vpc,)

    def _exclusion_warning(
        self, excluded: Mapping[str, str], vpcs: Collection[str], matching: int
    ) -> Finding:
        names = [f"{instance} in {vpc}" for instance, vpc in sorted(excluded.items())]
        if len(names) > _MAX_NAMED_INSTANCES:
            names[_MAX_NAMED_INSTANCES:] = [f"and {len(names) - _MAX_NAMED_INSTANCES} more"]
        text = (
            f"the pool {self._pool.name} excludes instances that match {self._pool.settings.members_by} but "
            f"are outside {', '.join(vpcs)}: {', '.join(names)}"
        )
        if len(excluded) == matching:
            text += "; no other instance matches, so the previous list, if any, stays in use"
        remedy = f"if they belong to the pool, list all of its VPCs with `vpcs` in [pool.{self._pool.name}]"
        return Finding(text, remedy, note=True)

    def _set_warning(self, warning: Finding | None) -> None:
        if warning is not None and warning != self.warning:
            self._tools.log(f"{warning.problem}; {warning.remedy}")
        self.warning = warning

    async def _with_lifecycle_states(
        self, running: Mapping[str, DiscoveredBackend], previous: Mapping[str, DiscoveredBackend]
    ) -> dict[str, DiscoveredBackend]:
        """Return the `running` backends with their Auto Scaling lifecycle states.

        A new instance is included only if it is `InService` or `Terminating:Wait`. An instance from
        `previous` is included in any state, so that it can be drained. If the Auto Scaling call fails, known
        instances keep their states and new ones count as `InService`.
        """
        known = {backend.instance: backend.state for backend in previous.values()}
        try:
            response = await self._tools.aws.call(
                "autoscaling",
                "describe_auto_scaling_groups",
                AutoScalingGroupNames=[self._pool.settings.group],
            )
        except AwsError as error:
            self._tools.log(
                f"cannot determine which backends of {self._pool.name} are leaving their Auto Scaling "
                f"group: {error}"
            )
            states = {
                backend.instance: known.get(backend.instance, IN_SERVICE) for backend in running.values()
            }
        else:
            listed = [instance for group in response["AutoScalingGroups"] for instance in group["Instances"]]
            states = {instance["InstanceId"]: instance["LifecycleState"] for instance in listed}
        return {
            name: msgspec.structs.replace(backend, state=state)
            for name, backend in running.items()
            if (state := states.get(backend.instance, _NOT_IN_GROUP)) in (IN_SERVICE, TERMINATING_WAIT)
            or backend.instance in known
        }


def _instances(response: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [instance for reservation in response["Reservations"] for instance in reservation["Instances"]]


def _read(file: Path) -> dict[str, DiscoveredBackend]:
    return read_document(StoreKind.DISCOVERED_BACKENDS, file, dict[str, DiscoveredBackend]).content or {}
