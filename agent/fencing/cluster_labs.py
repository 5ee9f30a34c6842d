"""Fencing through any ClusterLabs fence agent (the Debian package fence-agents), using its stdin interface.

A fence agent reads `key=value` lines and performs `action=off`, `on`, `status` or `monitor`. See
https://github.com/ClusterLabs/fence-agents/blob/main/doc/FenceAgentAPI.md.

Invariants:
- The evidence is a `status` call after `off` that both exits with code 2 and prints "Status: OFF", because
  some fence agents exit with 2 for other reasons. For a fence agent without `status`, the evidence is exit
  code 0 from `off`.
- Secrets are read from separate files and passed on stdin. They are masked in all reported output.
- The `reboot` action is `off`, a confirmation, and then `on`. A fence agent's own `reboot` ends with the
  power on, so it cannot be confirmed afterwards.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from agent.config.schema.fencing import ClusterLabsTarget
from agent.core.ids import NodeId
from agent.fencing.contract import FenceFailed, FenceUnanswered
from agent.fencing.secretfiles import exposed
from agent.system.command import Ended, run
from agent.system.text import UNREADABLE, first_line
from recovery_kits.contract import Finding

POLL_S, POLL_MAX_S = 0.25, 2.0
ON_LIMIT_S = 10.0  # Powering the node on again is optional and must not delay a takeover for long.
STATUS_SHARE = 0.25  # The share of the timeout that is reserved for `status` in case `off` hangs.
TOLD_CHARACTERS = 1_000  # The maximum length of a fence agent's output in messages.
MASK = "***"
_OFF = re.compile(r"^\s*status:\s*off\s*$", re.IGNORECASE | re.MULTILINE)
# Printed for a device that is neither on nor off. For fence_aws, that is a stopping or terminated instance.
_BETWEEN = "Unable to obtain correct plug status"
# Fence agents exit with 1 for every error, so permanent errors are recognized by the messages of their shared
# library. Each message maps to its remedy.
_CERTAIN = {
    "does not have the correct privileges": "grant the fence device's user the privilege to control power",
    "You have to set login password": 'configure a password: secrets = ["password=/path/of/a/file"]',
    "You have to enter": "add the missing options, which `AGENT -o metadata` lists",
    "You have to set": "add the missing options, which `AGENT -o metadata` lists",
    "Please use '-h' for usage": "correct the options; `AGENT -o metadata` lists the valid ones",
}


@dataclass(frozen=True)
class _Given:
    """A fence agent's target together with the values of its secrets, loaded for one fencing attempt."""

    target: ClusterLabsTarget
    secrets: Mapping[str, str] = field(repr=False)

    def stdin(self, action: str) -> str:
        """Return the `key=value` lines that the fence agent reads on stdin for `action`."""
        secret = [f"{key}={value}" for key, value in self.secrets.items()]
        return "\n".join((*self.target.options, *secret, f"action={action}", ""))

    def told(self, ended: Ended) -> str:
        """Return the end of a fence agent's output as one line, with all secrets masked."""
        text = ended.output
        for secret in sorted(self.secrets.values(), key=len, reverse=True):
            text = text.replace(secret, MASK)
        return " / ".join(line.strip() for line in text.splitlines() if line.strip())[-TOLD_CHARACTERS:]


class ClusterLabsFence:
    """A fencing method that powers off other nodes through ClusterLabs fence agents."""

    def __init__(self, me: NodeId, targets: Mapping[NodeId, ClusterLabsTarget]) -> None:
        self._me, self._targets = me, targets

    async def fence(self, node: NodeId) -> str:
        """Power off the node, and return the evidence that it is off (see `FencingMethod.fence`).

        For the `reboot` action, power the node on again afterwards.
        """
        if node == self._me:
            raise FenceFailed(
                f"cannot fence {node} because it is the local node",
                "a fence agent can fence only other nodes",
            )
        if node not in self._targets:
            raise FenceFailed(f"no fence agent is configured for {node}", "add the node to the fencing level")
        deadline = time.monotonic() + self._targets[node].limit_ms / 1_000
        loaded = await _read_secrets(self._targets[node])
        evidence = await self._off(loaded, deadline)
        if loaded.target.action == "reboot":
            evidence += await self._on(loaded)
        return evidence

    async def _off(self, given: _Given, until: float) -> str:
        """Run the `off` action, poll `status` until the power is confirmed to be off, and return the
        evidence.
        """
        timeout_s = given.target.limit_ms / 1_000
        result = await _call(given, "off", until - time.monotonic() - timeout_s * STATUS_SHARE)
        off_output = given.told(result) or f"exited with code {result.code}"
        if not given.target.has_status:
            if result.code == 0:
                return f"{given.target.agent} reported a successful power-off: {off_output}"
            raise _failure(given, result, "off")
        pause_s = POLL_S
        while (remaining_s := until - time.monotonic()) > 0:
            status = await _call(given, "status", remaining_s)
            if status.code == 2 and _OFF.search(status.output):
                return f"{given.target.agent} reported {given.told(status)} (action off: {off_output})"
            last = result if status.code is None else status  # A `status` call that timed out shows nothing.
            # Give up if `off` failed and nothing indicates that a power-off is in progress.
            if result.code != 0 and _BETWEEN not in last.output:
                raise _failure(given, result, "off")
            await asyncio.sleep(min(pause_s, max(0, until - time.monotonic())))
            pause_s = min(pause_s * 1.5, POLL_MAX_S)
        text = (
            f"{given.target.agent} did not confirm within {timeout_s:g} s that the node is off "
            f"(action off: {off_output})"
        )
        if _BETWEEN in result.output:
            text += '. fence_aws cannot confirm that a terminated instance is off; use kind = "ec2" instead'
        raise FenceUnanswered(text)

    async def _on(self, given: _Given) -> str:
        """Power a fenced node on again, and return the outcome as a suffix for the evidence text.

        A failed `on` action is only reported, because the node has been fenced either way.
        """
        result = await _call(given, "on", ON_LIMIT_S)
        return (
            ", and the node was powered on again"
            if result.code == 0
            else f"; powering the node on again failed: {given.told(result)}"
        )

    async def findings(self) -> list[Finding]:
        """Check that each fence agent is installed, accepts its options and reaches its device.

        Return any problems. The check changes nothing.
        """
        found: list[Finding] = []
        for node, target in self._targets.items():
            if node != self._me:
                found += [
                    replace(finding, problem=f"{node}: {finding.problem}")
                    for finding in await _trouble(target)
                ]
        return found


async def _call(given: _Given, action: str, limit_s: float) -> Ended:
    """Run the fence agent for one action, and return its exit code and output.

    Raise `FenceFailedError` if it is not installed, or `FenceUnconfirmedError` if it cannot be started.
    """
    agent = given.target.agent
    try:
        result = await run((agent,), given.stdin(action), max(limit_s, 0.1))
    except OSError as error:
        raise FenceUnanswered(f"cannot start the fence agent {agent}: {error}") from error
    if result.missing:
        raise FenceFailed(f"the fence agent {agent} is not installed", "run `apt-get install fence-agents`")
    return result


def _failure(given: _Given, ended: Ended, action: str) -> FenceFailed | FenceUnanswered:
    """Return the exception for a failed fence agent action, including the fence agent's output.

    The failure is permanent only if the output contains a known configuration error.
    """
    label = f"{given.target.agent}: action {action}"
    if ended.code is None:
        return FenceUnanswered(f"{label} timed out: {given.told(ended)}")
    text = f"{label} exited with code {ended.code}: {given.told(ended) or '(no output)'}"
    for marker, remedy in _CERTAIN.items():
        if marker in ended.output:
            return FenceFailed(text, remedy.replace("AGENT", given.target.agent))
    return FenceUnanswered(text)


async def _read_secrets(target: ClusterLabsTarget) -> _Given:
    """Read the secret files of a target, and return the target together with their values.

    Raise `FenceFailedError` if a file is unreadable or invalid, or `FenceUnconfirmedError` if reading times
    out.
    """
    secrets: dict[str, str] = {}
    for secret in target.secrets:
        key, _, path = secret.partition("=")
        try:
            async with asyncio.timeout(target.limit_ms / 1_000 * STATUS_SHARE):
                value = first_line(await asyncio.to_thread(Path(path).read_bytes))
        except TimeoutError as error:
            raise FenceUnanswered(
                f"cannot read the secret file {path}: the disk is not responding"
            ) from error
        except OSError as error:
            remedy = f"write the value of {key} to the file as one line, with mode 0400"
            raise FenceFailed(f"cannot read the secret file {path}: {error}", remedy) from error
        if not value:
            raise FenceFailed(
                f"the secret file {path} is empty", f"write the value of {key} to the file as one line"
            )
        if UNREADABLE in value:
            raise FenceFailed(f"the secret file {path} is not UTF-8 text", "save the file as UTF-8")
        secrets[key] = value
    return _Given(target, secrets)


async def _trouble(target: ClusterLabsTarget) -> list[Finding]:
    """Check one target's secret files, run its fence agent's `monitor` action, and return any problems."""
    found = [Finding(*exposure) for exposure in exposed(target)]
    try:
        loaded = await _read_secrets(target)
        result = await _call(loaded, "monitor", target.limit_ms / 1_000)
    except FenceFailed as failed:
        return [*found, Finding(failed.text, failed.step)]
    except FenceUnanswered as unconfirmed:
        return [*found, Finding(str(unconfirmed), "run the check again", certain=False)]
    if result.code != 0:
        failure = _failure(loaded, result, "monitor")
        found.append(Finding(str(failure), "fix the error that the fence agent reports, then check again"))
    elif "unknown option" in result.output:
        remedy = f"correct the options; `{target.agent} -o metadata` lists the valid ones"
        found.append(Finding(loaded.told(result), remedy))
    return found
