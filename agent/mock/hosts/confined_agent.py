"""The agent of a demo node: `python -m agent.mock.hosts.confined_agent DIRECTORY BOOT_ID`.

Invariants:
- Self-fencing restarts only the processes of this node, whatever the configuration says and even as root.
  Neither the agent nor its guardian opens /proc/sysrq-trigger, the kernel log or a watchdog device.
"""

import os
import sys
from pathlib import Path

from agent.config.model import SelfFence
from agent.daemon.main import run
from agent.fencing.guardian_supervisor import GuardianSupervisor
from agent.fencing.self_fence import fence_self
from agent.fencing.watchdog import Watchdog
from agent.health.space.gauge import BORROWED_DEVICES
from agent.runtime.platform import Platform
from agent.system.demo_files import POWER_SWITCH
from recovery_kits.linux import script_checks


def confined_platform(directory: Path, boot_id: str) -> Platform:
    """Return a platform that self-fences through the power switch in the node's directory."""
    reboot = SelfFence(command=("/bin/sh", "-c", 'echo reboot >"$0"', str(directory / POWER_SWITCH)))
    null = Path(os.devnull)
    return Platform(
        open_guardian=lambda guard, _setup, grace_ms: GuardianSupervisor(
            guard, reboot, grace_ms, sysrq=os.devnull, kernel_log=os.devnull
        ),
        open_watchdog=lambda _device, *rest: Watchdog(directory / "the-demo-has-no-watchdog", *rest),
        fence_self=lambda reason, _setup: fence_self(reason, reboot, sysrq=null, kernel_log=null),
        boot_id=lambda: boot_id,
    )


def main(directory: Path, boot_id: str) -> int:
    """Run the agent of the node that `directory` is named after, and return its exit code."""
    os.environ.setdefault(BORROWED_DEVICES, "")  # A full disk of the host is no part of the demo.
    # Neither are the owners and modes of the host's files. In an ordinary user's namespace, even root's files
    # belong to an unknown user, so no standby would be ready.
    script_checks.write_access_findings = lambda script: []  # noqa: ARG005
    platform = confined_platform(directory, boot_id)
    config, node = directory / "cluster.toml", directory.name
    return run(config, node, directory / "state", directory / "run", platform=platform)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2]))
