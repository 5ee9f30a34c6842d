"""Locates and runs OCF resource agents, and interprets their exit codes.

Invariants:
- An OCF agent receives the environment that Pacemaker provides for a primitive resource, without the
  variables for clones, promoted roles and notifications.
- The outcome of an action is its exit code. The OCF agent's output is used only for logs and error messages.

Source: "OCF Resource Agent API" 1.1, ClusterLabs/OCF-spec.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from agent.system.files import file_labels
from recovery_kits.contract import CommandFailed, Run

ROOT = Path("/usr/lib/ocf")
# The OCF agents' state directory. Their package creates it at boot, but not during installation.
STATE = Path("/run/resource-agents")
SUCCESS, NOT_INSTALLED, NOT_RUNNING = 0, 5, 7
DEGRADED = (190, 191)  # The service is running but is likely to fail soon.
_MEANINGS = {
    SUCCESS: "success",
    1: "generic error",
    2: "invalid arguments; check the resource's configuration",
    3: "action not implemented",
    4: "insufficient permissions; check the resource's configuration",
    NOT_INSTALLED: "not installed on this node",
    6: "invalid parameters; check the resource's configuration",
    NOT_RUNNING: "not running",
    8: "running in a promoted role",
    9: "failed in a promoted role",
    **dict.fromkeys(DEGRADED, "degraded"),
}
_REASON, _ERROR = "ocf-exit-reason:", "ERROR: "

Value = str | int | bool  # The value of an OCF agent's parameter.


@dataclass(frozen=True)
class OcfAgent:
    """An OCF resource agent, identified by its provider and name, such as heartbeat:nginx."""

    provider: str
    name: str

    @property
    def path(self) -> Path:
        """Return the path of the OCF agent's executable."""
        return ROOT / "resource.d" / self.provider / self.name

    def __str__(self) -> str:
        """Return `provider:name`, the form in which cluster.toml refers to an OCF agent."""
        return f"{self.provider}:{self.name}"


@dataclass(frozen=True)
class OcfResult:
    """The result of one action of an OCF agent."""

    action: str
    code: int  # The exit code, or the negated number of the signal that killed the OCF agent.
    output: str = ""  # The failure reason that the OCF agent printed, or else its last lines.

    def __str__(self) -> str:
        """Format the result, without the output, such as `monitor: exit code 7, not running`."""
        if self.code < 0:
            meaning = f"killed by signal {-self.code}"
        else:
            meaning = f"exit code {self.code}, {_MEANINGS.get(self.code, 'not defined by OCF')}"
        return f"{self.action}: {meaning}"


def installed() -> list[OcfAgent]:
    """Return the OCF agents installed on this node, sorted by provider and name.

    Performs blocking disk I/O.
    """
    paths = (ROOT / "resource.d").glob("*/*")
    return [OcfAgent(path.parent.name, path.name) for path in sorted(paths) if _is_agent(path)]


def _is_agent(path: Path) -> bool:
    return path.is_file() and path.stat().st_mode & 0o111 != 0 and not path.name.startswith(".")


async def call(
    run: Run,
    agent: OcfAgent,
    action: str,
    *,
    tag: str = "",
    parameters: Mapping[str, Value] | None = None,
    timeout_ms: int,
    interval_ms: int = 0,  # 0 marks a probe, for which "not running" is a normal result.
    level: int = 0,
    log: Callable[[str], None] | None = None,
) -> OcfResult:
    """Run one action of an OCF agent and return its result. Raise OSError if the agent cannot be executed.

    If the call is cancelled, for example by a timeout, the last error that the OCF agent printed is attached
    to the exception as a note. Some OCF agents keep waiting for a server that has already reported why it
    cannot start.
    """
    _make_state_dir()
    errors = deque[str](maxlen=1)

    def on_output(line: str) -> None:
        errors.extend([reason] if (reason := _extract_reason(line)) else [])
        if log is not None:
            log(line)

    environment = {
        "OCF_ROOT": str(ROOT),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_RESOURCE_INSTANCE": tag,
        "OCF_RESOURCE_TYPE": agent.name,
        "OCF_RESOURCE_PROVIDER": agent.provider,
        "OCF_CHECK_LEVEL": str(level),
        "OCF_RESKEY_CRM_meta_timeout": str(timeout_ms),
        "OCF_RESKEY_CRM_meta_interval": str(interval_ms),
        "HA_RSCTMP": str(STATE),
        "HA_LOGFACILITY": "none",  # Log to stderr, which is forwarded to the journal.
        "HA_debug": "0",
        **{f"OCF_RESKEY_{name}": _format_value(value) for name, value in (parameters or {}).items()},
    }
    try:
        await run(str(agent.path), action, env=environment, log=on_output)
    except CommandFailed as failure:
        return OcfResult(action, failure.code, _extract_reason(failure.output) or failure.last_lines)
    except asyncio.CancelledError as cancelled:
        for error in errors:
            cancelled.add_note(f"last error from the OCF agent: {error}")
        raise
    return OcfResult(action, SUCCESS)


def _make_state_dir() -> None:
    """Create the OCF agents' state directory under /run if it is missing, as their package does at boot."""
    if not STATE.exists():
        file_labels.make_directories(STATE)
        STATE.chmod(0o1755)


def _format_value(value: Value) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _extract_reason(output: str) -> str:
    """Extract the last `ocf-exit-reason` from an OCF agent's output, or else its last ERROR line, or ""."""
    for prefix in (_REASON, _ERROR):
        reasons = [line.partition(prefix)[2].strip() for line in output.splitlines() if prefix in line]
        if reasons:
            return reasons[-1]
    return ""
