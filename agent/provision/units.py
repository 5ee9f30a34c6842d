"""The steps that install the systemd units, provide a watchdog device and start the agent.

Invariants:
- Units that a package or the administrator has installed are never replaced.
- systemd is used only with the default paths, because the units know no others.
"""

import shlex
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path

import agent
from agent.config.model import Config
from agent.guided import host
from agent.guided.conventions import WATCHDOG_DEVICE
from agent.guided.steps import Step, StepError
from agent.provision.node_paths import NodePaths
from agent.system.files import file_labels
from agent.system.files.atomic_file import replace_file
from agent.system.paths import CONFIG, SOCKET, STATE_DIR
from agent.system.processes.programs import kage_command

AGENT_UNIT, SOFTDOG_UNIT = "kagemusha.service", "kagemusha-softdog.service"
SYSTEMD_MARKER = Path("/run/systemd/system")  # See sd_booted(3).
PROVIDED_UNIT_DIRS = (
    Path("/etc/systemd/system"),
    Path("/usr/lib/systemd/system"),
    Path("/lib/systemd/system"),
)
LOCAL_LIB = Path("/usr/local/lib")
SOFTDOG_MODULE = Path("/sys/module/softdog")
_UNIT_SUFFIXES = {".service", ".slice", ".target", ".timer"}
_HELPER = "metadata-users"


@dataclass(frozen=True, kw_only=True)
class StartOptions(NodePaths):
    """The options of a command that can start the agent."""

    start: bool | None  # None leaves the decision to the command.


def uses_systemd(options: StartOptions) -> bool:
    """Return whether the agent with the paths in `options` is to run as a systemd unit."""
    return options.start is not False and fits_units(options.config, options.socket, options.state_dir)


def fits_units(config: Path, socket: Path, state_dir: Path) -> bool:
    """Return whether the systemd units can run an agent with these paths on this host."""
    paths = (config, socket, state_dir)
    return paths == (Path(CONFIG), Path(SOCKET), Path(STATE_DIR)) and SYSTEMD_MARKER.is_dir()


def manual_start_hint(options: StartOptions) -> str:
    """Return the instruction for starting an agent that `uses_systemd` rules out."""
    if fits_units(options.config, options.socket, options.state_dir):
        return "To start the agent, repeat this command without --no-start."
    argv = ["kage", "agent"]
    for option, value, default in (
        ("--config", options.config, Path(CONFIG)),
        ("--state-dir", options.state_dir, Path(STATE_DIR)),
        ("--runtime-dir", options.socket.parent, Path(SOCKET).parent),
    ):
        argv += [option, str(value)] if value != default else []
    return f"Run the agent under a supervisor that restarts it whenever it exits: {shlex.join(argv)}"


def host_steps(config: Config, watchdog_hint: str) -> list[Step]:
    """Return the steps that prepare this host for an agent. They need no configuration file yet."""
    steps = list[Step]()
    if not any((directory / AGENT_UNIT).exists() for directory in PROVIDED_UNIT_DIRS):
        files = render_units(kage_command())
        summary = f"systemd units in {LOCAL_LIB}/systemd/system, which run {shlex.join(kage_command())}"
        is_current = all(path.exists() and path.read_text() == text for path, text in files.items())
        steps.append(Step(summary, partial(_install_units, files), done=is_current))
    # A module that was loaded by hand would be missing after the next boot.
    needs_softdog = not WATCHDOG_DEVICE.exists() or SOFTDOG_MODULE.exists()
    if config.watchdog is not None and config.watchdog.device == WATCHDOG_DEVICE and needs_softdog:
        summary = f"software watchdog ({SOFTDOG_UNIT}), enabled and started"
        steps.append(Step(summary, partial(_enable_softdog, watchdog_hint), done=_is_running(SOFTDOG_UNIT)))
    return steps


def agent_step() -> Step:
    """Return the step that starts the agent, now and at every boot."""
    start = partial(systemctl, "enable", "--now", AGENT_UNIT)
    return Step(f"agent ({AGENT_UNIT}), enabled and started", start, done=_is_running(AGENT_UNIT))


def is_agent_active() -> bool:
    """Return whether the agent's unit is running, starting or stopping."""
    return host.is_running(AGENT_UNIT)


def render_units(command: list[str]) -> dict[Path, str]:
    """Return the texts of the units and their helper by installed path, with `command` for `kage`."""
    source, helper = _unit_source(), LOCAL_LIB / "kagemusha" / _HELPER
    files = {helper: (source / _HELPER).read_text()}
    for unit in sorted(source.iterdir()):
        if unit.suffix in _UNIT_SUFFIXES:
            text = unit.read_text().replace("/usr/bin/kage", " ".join(map(_quote_for_unit, command)))
            files[LOCAL_LIB / "systemd/system" / unit.name] = text.replace(
                f"/usr/lib/kagemusha/{_HELPER}", str(helper)
            )
    return files


def systemctl(*arguments: str) -> None:
    """Run `systemctl` for Kagemusha's own units. Raise StepError if that fails."""
    try:
        host.systemctl(*arguments)
    except StepError as error:
        hint = "`journalctl --unit 'kagemusha*'` shows the cause. Fix it, and run the same command again"
        raise StepError(error.text, hint) from error


def _is_running(unit: str) -> bool:
    try:
        systemctl("is-enabled", "--quiet", unit)
        systemctl("is-active", "--quiet", unit)
    except StepError:
        return False
    return True


def _enable_softdog(hint: str) -> None:
    try:
        systemctl("enable", "--now", SOFTDOG_UNIT)
    except StepError as error:
        systemctl("disable", SOFTDOG_UNIT)  # The unit would otherwise fail at every boot.
        raise StepError(error.text, f"install the kernel module softdog, or {hint}") from error


def _install_units(files: dict[Path, str]) -> None:
    for path, text in files.items():
        file_labels.make_directories(path.parent, 0o755)
        replace_file(path, text.encode(), mode=0o755 if path.name == _HELPER else 0o644)
    systemctl("daemon-reload")


def _unit_source() -> Path:
    """Return the directory with the units, in the source tree or among the wheel's installed data files."""
    in_source_tree = Path(agent.__file__).parents[1] / "systemd"
    if (in_source_tree / AGENT_UNIT).exists():
        return in_source_tree
    for file in metadata.files("kagemusha") or ():
        if file.name == AGENT_UNIT and (path := Path(file.locate())).exists():
            return path.parent
    raise StepError(
        "cannot install the systemd units: this installation does not contain them",
        "install Kagemusha again, from a package or with pip in a virtual environment",
    )


def _quote_for_unit(word: str) -> str:
    """Quote one word of a command line as systemd.syntax(7) requires."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return escaped if shlex.quote(word) == word else f'"{escaped}"'
