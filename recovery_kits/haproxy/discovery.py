"""Who is in a pool whose members EC2 knows by a tag, and who of them is leaving its Auto Scaling group.

Keeps: what was found last stays while AWS doesn't answer or knows nobody, through restarts as well; no
takeover waits for AWS where somebody was found before.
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

EVERY_S = 30.0
IN_SERVICE, WAITS = "InService", "Terminating:Wait"  # lifecycle states of Auto Scaling
_ELSEWHERE = "not in the group"  # with its tag: detached a moment ago, or in its warm pool


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """A member, as AWS knows it."""

    at: str  # as the file would list it
    instance: str
    state: str = IN_SERVICE

    @property
    def is_leaving(self) -> bool:
        """It is to get no new clients."""
        return self.state != IN_SERVICE


class Finder:
    """Looks for the members of one pool; all of them are listed in the file where it has nothing to do."""

    def __init__(self, pool: Pool, tools: Tools) -> None:
        self._pool, self._tools = pool, tools
        self._file = tools.site.state_dir / "haproxy" / "members" / tools.tag / f"{pool.name}.json"
        self._next_s = 0.0

    async def look(self) -> None:
        """Ask again if it is time, which may take as long as two calls do. Raises OSError."""
        if self._pool.settings.members_by is None or time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + EVERY_S
        before = await asyncio.to_thread(self.found)
        running = await self._running()
        found = await self._in_group(running, before) if running and self._pool.settings.group else running
        if found and found != before:
            await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(found))
            told = (f"{name} ({each.state})" if each.is_leaving else name for name, each in found.items())
            self._tools.log(f"members of {self._pool.name}: {', '.join(told)}")

    def found(self) -> Mapping[str, Found]:
        """By their names, as they were found last; none of a listed pool. Blocks, and raises OSError."""
        return {} if self._pool.settings.members_by is None else _read(self._file)

    async def pool(self) -> Pool:
        """With its members as they were found last; without any if nobody ever was. Raises OSError."""
        given = self._pool.settings
        if given.members_by is None:
            return self._pool
        if not (found := await asyncio.to_thread(self.found)):
            await self.look()
            found = await asyncio.to_thread(self.found)
        if not found:
            return self._pool
        members = tuple(each.at for each in found.values())
        return replace(self._pool, settings=replace(given, members=members, members_by=None, port=None))

    async def _running(self) -> dict[str, Found]:
        """In an order that is the same on all nodes; nobody if EC2 doesn't answer."""
        given = self._pool.settings
        name, value = given.tag
        filters = [
            {"Name": f"tag:{name}", "Values": [value]},
            {"Name": "instance-state-name", "Values": ["running"]},
        ]
        try:
            answer = await self._tools.aws.ec2("describe_instances", Filters=filters)
        except AwsError as problem:
            self._tools.log(f"the members of {self._pool.name} stay as they were: {problem}")
            return {}
        instances = [each for reservation in answer["Reservations"] for each in reservation["Instances"]]
        found = dict[str, Found]()
        for each in instances:
            if address := each.get("PrivateIpAddress"):
                at = HostPort(address, given.port or 0)
                found[PoolMember(at).name] = Found(at=str(at), instance=each["InstanceId"])
        return dict(sorted(found.items()))

    async def _in_group(self, running: Mapping[str, Found], before: Mapping[str, Found]) -> dict[str, Found]:
        """With their states; one that isn't in service yet is left out, one that isn't any more is not."""
        known = {each.instance: each.state for each in before.values()}
        try:
            answer = await self._tools.aws.call(
                "autoscaling",
                "describe_auto_scaling_groups",
                AutoScalingGroupNames=[self._pool.settings.group],
            )
        except AwsError as problem:
            self._tools.log(f"it is unknown which members leave {self._pool.name}: {problem}")
            states = {each.instance: known.get(each.instance, IN_SERVICE) for each in running.values()}
        else:
            listed = [each for group in answer["AutoScalingGroups"] for each in group["Instances"]]
            states = {each["InstanceId"]: each["LifecycleState"] for each in listed}
        return {
            name: msgspec.structs.replace(each, state=state)
            for name, each in running.items()
            if (state := states.get(each.instance, _ELSEWHERE)) in (IN_SERVICE, WAITS)
            or each.instance in known
        }


def _read(file: Path) -> dict[str, Found]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, Found])
    except (FileNotFoundError, msgspec.DecodeError):  # the latter: it isn't ours
        return {}
