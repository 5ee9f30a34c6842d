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

import asyncio
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from agent.config.schema.fencing import ClusterLabsTarget
from agent.core.ids import NodeId
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError
from agent.fencing.secretfiles import find_exposed_secrets
from agent.system.package_hints import install_hint
from agent.system.processes.command import CommandResult, run
from agent.system.text import UNREADABLE, first_line
from recovery_kits.contract import Finding

POLL_S, POLL_MAX_S = 0.25, 2.0
POWER_ON_TIMEOUT_S = 10.0  # Powering the node on again is optional and must not delay a takeover for long.
STATUS_SHARE = 0.25  # The share of the timeout that is reserved for `status` in case `off` hangs.
MAX_OUTPUT_CHARACTERS = 1_000  # The maximum length of a fence agent's output in messages.
MASK = "***"
_OFF = re.compile(r"^\s*status:\s*off\s*$", re.IGNORECASE | re.MULTILINE)
# Printed for a device that is neither on nor off. For fence_aws, that is a stopping or terminated instance.
_INDETERMINATE_STATUS = "Unable to obtain correct plug status"
# Fence agents exit with 1 for every error, so permanent errors are recognized by the messages of their shared
# library. Each message maps to its remedy.
_PERMANENT_ERRORS = {
    "does not have the correct privileges": "grant the fence device's user the privilege to control power",
    "You have to set login password": 'configure a password: secrets = ["password=/path/of/a/file"]',
    "You have to enter": "add the missing options, which `AGENT -o metadata` lists",
    "You have to set": "add the missing options, which `AGENT -o metadata` lists",
    "Please use '-h' for usage": "correct the options; `AGENT -o metadata` lists the valid ones",
}


@dataclass(frozen=True)
class _LoadedTarget:
    """A fence agent's target together with the values of its secrets, loaded for one fencing attempt."""

    target: ClusterLabsTarget
    secrets: Mapping[str, str] = field(repr=False)

    def stdin(self, action: str) -> str:
        """Return the `key=value` lines that the fence agent reads on stdin for `action`."""
        secret = [f"{key}={value}" for key, value in self.secrets.items()]
        return "\n".join((*self.target.options, *secret, f"action={action}", ""))

    def masked_output(self, result: CommandResult) -> str:
        """Return the end of a fence agent's output as one line, with all secrets masked."""
        text = result.output
        for secret in sorted(self.secrets.values(), key=len, reverse=True):
            text = text.replace(secret, MASK)
        return " / ".join(line.strip() for line in text.splitlines() if line.strip())[-MAX_OUTPUT_CHARACTERS:]


class ClusterLabsFence:
    """A fencing method that powers off other nodes through ClusterLabs fence agents."""

    def __init__(self, me: NodeId, targets: Mapping[NodeId, ClusterLabsTarget]) -> None:
        self._me, self._targets = me, targets

    async def fence(self, node: NodeId) -> str:
        """Power off the node, and return the evidence that it is off (see `FencingMethod.fence`).

        For the `reboot` action, power the node on again afterwards.
        """
        if node == self._me:
            raise FenceFailedError(
                f"cannot fence {node} because it is the local node",
                "a fence agent can fence only other nodes",
            )
        if node not in self._targets:
            raise FenceFailedError(
                f"no fence agent is configured for {node}", "add the node to the fencing level"
            )
        deadline = time.monotonic() + self._targets[node].limit_ms / 1_000
        loaded = await _read_secrets(self._targets[node])
        evidence = await self._power_off(loaded, deadline)
        if loaded.target.action == "reboot":
            evidence += await self._power_on(loaded)
        return evidence

    async def _power_off(self, loaded: _LoadedTarget, deadline: float) -> str:
        """Run the `off` action, poll `status` until the power is confirmed to be off, and return the
        evidence.
        """
        timeout_s = loaded.target.limit_ms / 1_000
        result = await _run_agent(loaded, "off", deadline - time.monotonic() - timeout_s * STATUS_SHARE)
        if not loaded.target.has_status:
            if result.code == 0:
                return f"{loaded.target.agent} reported a successful power-off"
            raise _failure(loaded, result, "off")
        pause_s = POLL_S
        while (remaining_s := deadline - time.monotonic()) > 0:
            status = await _run_agent(loaded, "status", remaining_s)
            if status.code == 2 and _OFF.search(status.output):
                return f"{loaded.target.agent} reported that the power is off"
            last = result if status.code is None else status  # A `status` call that timed out shows nothing.
            # Give up if `off` failed and nothing indicates that a power-off is in progress.
            if result.code != 0 and _INDETERMINATE_STATUS not in last.output:
                raise _failure(loaded, result, "off")
            await asyncio.sleep(min(pause_s, max(0, deadline - time.monotonic())))
            pause_s = min(pause_s * 1.5, POLL_MAX_S)
        text = f"{loaded.target.agent} did not confirm within {timeout_s:g} s that the node is off"
        if _INDETERMINATE_STATUS in result.output:
            text += '. fence_aws cannot confirm that a terminated instance is off; use kind = "ec2" instead'
        raise FenceUnconfirmedError(text, output=loaded.masked_output(result))

    async def _power_on(self, loaded: _LoadedTarget) -> str:
        """Power a fenced node on again, and return the outcome as a suffix for the evidence text.

        A failed `on` action is only reported, because the node has been fenced either way.
        """
        result = await _run_agent(loaded, "on", POWER_ON_TIMEOUT_S)
        return (
            ", and the node was powered on again"
            if result.code == 0
            else f"; powering the node on again failed: {_failure(loaded, result, 'on')}"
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
                    for finding in await _check_target(target)
                ]
        return found


async def _run_agent(loaded: _LoadedTarget, action: str, timeout_s: float) -> CommandResult:
    """Run the fence agent for one action, and return its exit code and output.

    Raise `FenceFailedError` if it is not installed, or `FenceUnconfirmedError` if it cannot be started.
    """
    agent = loaded.target.agent
    try:
        result = await run((agent,), loaded.stdin(action), max(timeout_s, 0.1))
    except OSError as error:
        raise FenceUnconfirmedError(f"cannot start the fence agent {agent}: {error}") from error
    if result.missing:
        raise FenceFailedError(f"the fence agent {agent} is not installed", install_hint(agent))
    return result


def _failure(
    loaded: _LoadedTarget, result: CommandResult, action: str
) -> FenceFailedError | FenceUnconfirmedError:
    """Return the exception for a failed fence agent action, including the fence agent's output.

    The failure is permanent only if the output contains a known configuration error.
    """
    label = f"{loaded.target.agent}: action {action}"
    output = loaded.masked_output(result)
    if result.code is None:
        return FenceUnconfirmedError(f"{label} timed out", output=output)
    text = f"{label} exited with code {result.code}"
    for marker, remedy in _PERMANENT_ERRORS.items():
        if marker in result.output:
            return FenceFailedError(text, remedy.replace("AGENT", loaded.target.agent), output=output)
    return FenceUnconfirmedError(text, output=output)


async def _read_secrets(target: ClusterLabsTarget) -> _LoadedTarget:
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
            raise FenceUnconfirmedError(
                f"cannot read the secret file {path}: the disk is not responding"
            ) from error
        except OSError as error:
            remedy = f"write the value of {key} to the file as one line, with mode 0400"
            raise FenceFailedError(f"cannot read the secret file {path}: {error}", remedy) from error
        if not value:
            raise FenceFailedError(
                f"the secret file {path} is empty", f"write the value of {key} to the file as one line"
            )
        if UNREADABLE in value:
            raise FenceFailedError(f"the secret file {path} is not UTF-8 text", "save the file as UTF-8")
        secrets[key] = value
    return _LoadedTarget(target, secrets)


async def _check_target(target: ClusterLabsTarget) -> list[Finding]:
    """Check one target's secret files, run its fence agent's `monitor` action, and return any problems."""
    found = [Finding(*exposure) for exposure in find_exposed_secrets(target)]
    try:
        loaded = await _read_secrets(target)
        result = await _run_agent(loaded, "monitor", target.limit_ms / 1_000)
    except FenceFailedError as failed:
        return [*found, Finding(failed.text, failed.remedy)]
    except FenceUnconfirmedError as unconfirmed:
        return [*found, Finding(str(unconfirmed), "run the check again", certain=False)]
    if result.code != 0:
        failure = _failure(loaded, result, "monitor")
        remedy = "fix the error that the fence agent reports, then check again"
        found.append(Finding(str(failure), remedy, output=failure.output))
    elif "unknown option" in result.output:
        remedy = f"correct the options; `{target.agent} -o metadata` lists the valid ones"
        found.append(
            Finding(f"{target.agent} has ignored an option", remedy, output=loaded.masked_output(result))
        )
    return found
