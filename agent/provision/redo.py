"""Discards a cluster that never left this host, so that `kage init` can correct a mistyped argument.

Invariants:
- A cluster is discarded only if its key was created here and never exported, no peer has ever responded, and
  no resource is configured or has had an owner. This is checked again once the invitation and the agent have
  ended.
- The configuration is removed after the state, so an interrupted command finds the same cluster again.
"""

import shutil
import tempfile
from functools import partial
from pathlib import Path

from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.core.effects import Kind
from agent.guided.steps import Step, StepError
from agent.provision import inviter, units, unshared_key
from agent.provision.node_paths import NodePaths
from agent.system.files.instance_lock import DirectoryInUseError, lock_directories
from agent.terminal.config_file import load_file

_ARCHIVE_PREFIX = "discarded-"  # Of a directory in the state directory.


def blocker(config: Config, paths: NodePaths) -> str:
    """Return the reason why the cluster must not be discarded, or "" if it is certainly unused."""
    events = b"".join(path.read_bytes() for path in paths.state_dir.glob("events.jsonl*"))
    if config.resources or config.pools or f'"{Kind.OWNERSHIP_TAKEN.value}"'.encode() in events:
        return "it protects a service, or has done so"
    if inviter.has_other_members(paths) or f'"{Kind.PEER_ALIVE.value}"'.encode() in events:
        return "another node has joined it"
    if not unshared_key.is_unshared(config.key_file, paths.state_dir):
        return "another host may have its key"
    return ""


def discard_step(config: Config, difference: str, options: units.StartOptions) -> Step:
    """Return the step that discards the cluster, which contradicts the arguments in `difference`."""
    return Step(
        f"earlier set-up of the cluster {config.cluster.name}, discarded",
        partial(_discard, options),
        mark="~",
        detail=(
            f"It differs from this command: {difference}.\n"
            "No other node has joined, and nothing is protected. Its key and its invitation become invalid,\n"
            f"and its other files move to {options.state_dir / _ARCHIVE_PREFIX}*."
        ),
    )


def _discard(options: units.StartOptions) -> None:
    inviter.withdraw_offer(options)
    _require_unused(options)  # A host may have joined while the plan awaited confirmation.
    if units.uses_systemd(options) and units.is_agent_active():
        units.systemctl("stop", units.AGENT_UNIT)
    try:
        with lock_directories((options.state_dir,)):
            config = _require_unused(options)
            archive = Path(tempfile.mkdtemp(prefix=_ARCHIVE_PREFIX, dir=options.state_dir))
            kept = (options.config.absolute(), config.key_file, options.socket.absolute())
            for path in list(options.state_dir.absolute().iterdir()):
                is_own = path.name.startswith(_ARCHIVE_PREFIX) or path.name == unshared_key.RECORD_FILE
                if not (is_own or any(file.is_relative_to(path) for file in kept)):
                    path.rename(archive / path.name)
            shutil.move(options.config, archive / options.config.name)
            config.key_file.unlink()
    except DirectoryInUseError as error:
        raise StepError("its agent is running", "stop the agent, and run the same command again") from error


def _require_unused(paths: NodePaths) -> Config:
    """Return the installed configuration. Raise StepError if its cluster must not be discarded."""
    try:
        config = load_file(paths.config, paths.socket)
    except ConfigError as error:
        raise StepError(str(error)) from error
    if reason := blocker(config, paths):
        raise StepError(
            f"the cluster was kept, because {reason}", "repeat the first `kage init` command to continue it"
        )
    return config
