"""Discovers a pool's backends by EC2 tag, and tracks which of them are leaving their Auto Scaling group.

Invariants:
- The last discovered list is stored on disk. It stays in use, also after a restart, while AWS is unreachable
  or returns no instances.
- A takeover does not wait for AWS if this node has discovered backends before.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import msgspec

from agent.aws import AwsError
from agent.config.schema.balancer_pools import Pool, PoolMember
from agent.config.toml.host_port import HostPort
from agent.system.atomic_file import replace_file
from recovery_kits.contract import Tools

REFRESH_INTERVAL_S = 30.0
IN_SERVICE, TERMINATING_WAIT = "InService", "Terminating:Wait"  # Lifecycle states of Auto Scaling.
# The stored state of an instance that has the group's tag but is not listed in the group, because it was just
# detached or is in the warm pool.
_NOT_IN_GROUP = "not in the group"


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
    """Discovers the backends of one pool in AWS. It does nothing for a pool with a static `members` list."""

    def __init__(self, pool: Pool, tools: Tools) -> None:
        self._pool, self._tools = pool, tools
        self._file = tools.site.state_dir / "haproxy" / "members" / tools.tag / f"{pool.name}.json"
        self._next_refresh_s = 0.0

    async def refresh(self) -> None:
        """Query AWS for the backends if the refresh interval has elapsed, and store any changes.

        This makes up to two AWS calls. Raise OSError if the stored list cannot be read or written.
        """
        if self._pool.settings.members_by is None or time.monotonic() < self._next_refresh_s:
            return
        self._next_refresh_s = time.monotonic() + REFRESH_INTERVAL_S
        previous = await asyncio.to_thread(self.stored_backends)
        running = await self._running_instances()
        discovered = (
            await self._with_lifecycle_states(running, previous)
            if running and self._pool.settings.group
            else running
        )
        if discovered and discovered != previous:
            await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(discovered))
            names = (
                f"{name} ({backend.state})" if backend.is_leaving else name
                for name, backend in discovered.items()
            )
            self._tools.log(f"discovered the backends of {self._pool.name}: {', '.join(names)}")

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
            return self._pool
        if not (discovered := await asyncio.to_thread(self.stored_backends)):
            await self.refresh()
            discovered = await asyncio.to_thread(self.stored_backends)
        if not discovered:
            return self._pool
        members = tuple(backend.at for backend in discovered.values())
        return replace(self._pool, settings=replace(settings, members=members, members_by=None, port=None))

    async def _running_instances(self) -> dict[str, DiscoveredBackend]:
        """Return the running EC2 instances that have the pool's tag, or {} if the EC2 call fails.

        The result is sorted by backend name, so that all nodes generate the same HAProxy configuration.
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
            return {}
        instances = [
            instance for reservation in response["Reservations"] for instance in reservation["Instances"]
        ]
        backends = dict[str, DiscoveredBackend]()
        for instance in instances:
            if address := instance.get("PrivateIpAddress"):
                endpoint = HostPort(address, settings.port or 0)
                backends[PoolMember(endpoint).name] = DiscoveredBackend(
                    at=str(endpoint), instance=instance["InstanceId"]
                )
        return dict(sorted(backends.items()))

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


def _read(file: Path) -> dict[str, DiscoveredBackend]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, DiscoveredBackend])
    except (FileNotFoundError, msgspec.DecodeError):  # A file in an unknown format counts as empty.
        return {}
