"""The start guard: a drop-in with which systemd skips a unit unless this node owns it and has its mounts.

The guard of a timer, socket or path unit also covers the service that it triggers, and the guard of a wrapper
covers its parts. All functions are idempotent. The coroutines may raise the `QUERY_ERRORS`, and the others
OSError. The ownership markers are on a tmpfs, so access to them never waits for a disk.

Invariants:
- The drop-in survives a reboot and the marker does not, so a node always boots as a standby.
- Deleting a resource leaves its guard installed, because this node's data may be stale. Whatever deletes
  a resource, or finds such a guard, tells the operator how to remove it (`describe_removal`).
- The guard uses conditions and not assertions or masks, so a skipped start succeeds for package scripts.
"""

import asyncio
import re
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from weakref import WeakKeyDictionary

from agent.system.files import file_labels
from agent.system.files.atomic_file import replace_file
from agent.system.text import shell_word
from recovery_kits.contract import Run
from recovery_kits.systemd.timer import PERSISTENCE, advance_stamp
from recovery_kits.systemd.unit import query_unit

UNITS = Path("/etc/systemd/system")
RUNTIME_UNITS = Path("/run/systemd/system")
NEEDRESTART = Path("/etc/needrestart/conf.d")
# Contains a directory for each covered unit, with a file for each guard that allows it to start.
MARKERS = Path("/run/kagemusha-guard")
SHUTDOWN_UNIT = "kagemusha-shutdown.service"
GUARDABLE = (".service", ".socket", ".timer", ".path", ".target")
PREFIX = "zz-kagemusha-"  # Drop-ins apply in alphabetical order, and a later one can reset the conditions.
MAX_UNIT_LENGTH = 227  # The name of a drop-in's temporary file then has 255 characters.
_RELEASED = "released"
_SYSTEM_UNIT = re.compile(
    r"(kagemusha(-(apps|shutdown|softdog))?|systemd-(journald|logind|networkd|resolved|udevd)|dbus|sshd?"
    r"|networking|NetworkManager)\.(service|socket)|(basic|default|multi-user|network|sysinit)\.target"
)


class _Reloader:
    """Coalesces concurrent reloads of systemd, each of which delays the checks of every unit."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._requested = 0
        self._covered = 0  # The number of requests that preceded the start of the last successful reload.

    async def reload(self, run: Run) -> None:
        """Return once a reload that started after this call has succeeded."""
        self._requested += 1
        number = self._requested
        async with self._lock:
            if self._covered < number:
                requested = self._requested
                await run("systemctl", "--no-ask-password", "daemon-reload")
                self._covered = requested


_reloaders = WeakKeyDictionary[asyncio.AbstractEventLoop, _Reloader]()


def is_system_unit(unit: str) -> bool:
    """Return whether a node needs the unit in order to be a member of the cluster, or to be administered."""
    return _SYSTEM_UNIT.fullmatch(unit) is not None


def is_guarded_by_default(unit: str) -> bool:
    """Return whether a unit can be guarded, and a standby remains usable while the unit cannot start."""
    return unit.endswith(GUARDABLE) and len(unit) <= MAX_UNIT_LENGTH and not is_system_unit(unit)


async def install_guard(run: Run, unit: str, mounts: Collection[Path] = (), *, owner: bool = False) -> None:
    """Install or update the guard of `unit`, without starting or stopping anything.

    With `owner`, also allow the unit to start. Otherwise, an existing permission stays as it is.
    """
    status, installed = await query_unit(run, unit), await asyncio.to_thread(_installed_files, unit)
    covered = {unit, *status.activates, *status.parts}
    if status.is_wrapper or status.load != "loaded":  # systemd lists only the parts that it has loaded.
        covered.update(_covered_by(installed))
    if owner or may_start(unit):
        allow_start(unit, covered)
    files = {UNITS / f"{name}.d" / _file_name(unit): _drop_in(unit, name, mounts) for name in covered}
    # With a stamp, systemd would skip an OnBootSec that has passed.
    if status.on_calendar and not status.on_interval:
        files[_own_drop_in(UNITS, unit)] += PERSISTENCE
        if not status.persistent:  # systemd has kept no record of the runs so far.
            with suppress(OSError):  # The guard matters more than the stamp.
                await asyncio.to_thread(advance_stamp, unit, time.time())
    files[NEEDRESTART / _file_name(unit)] = _needrestart_settings(covered)
    await _replace_files(unit, installed, files)
    await _reload_if_pending(run, [unit])


async def remove_guard(run: Run, *units: str) -> None:
    """Remove the guards of `units` and their markers with one reload, without starting or stopping anything.

    On a standby, disable the unit first. The agent reinstalls the guard of a resource that is configured.
    """
    for unit in units:
        installed = await asyncio.to_thread(_installed_files, unit)
        # A stopped timer needs its stamp for one more start, or systemd may repeat its job.
        if any(PERSISTENCE in text for text in installed.values()) and (await query_unit(run, unit)).stopped:
            await asyncio.to_thread(_write_files, {}, {_own_drop_in(RUNTIME_UNITS, unit): PERSISTENCE})
        await _replace_files(unit, installed, {})
    await _reload_if_pending(run, units)
    for unit in units:
        forbid_start(unit)


def guard_files(unit: str) -> list[Path]:
    """Return the installed files of a unit's guard. Performs blocking disk I/O."""
    return [*sorted(UNITS.glob(f"*.d/{_file_name(unit)}")), *NEEDRESTART.glob(_file_name(unit))]


def list_guarded_units() -> list[str]:
    """Return the units whose guard is installed. Performs blocking disk I/O."""
    return sorted({path.stem.removeprefix(PREFIX) for path in UNITS.glob(f"*.d/{PREFIX}*.conf")})


def describe_removal(unit: str) -> str:
    """Return the shell command that removes a unit's guard, and needs no file of Kagemusha."""
    name = shell_word(_file_name(unit))
    return f"rm -f {UNITS}/*.d/{name} {NEEDRESTART}/{name} && systemctl daemon-reload"


def requires_mount(point: Path) -> bool:
    """Return whether an installed guard requires a mount on `point`. Performs blocking disk I/O."""
    drop_ins = UNITS.glob(f"*.d/{PREFIX}*.conf")
    return any(_mount_condition(point) in path.read_text(errors="replace").splitlines() for path in drop_ins)


def allow_start(unit: str, covered: Iterable[str] = ()) -> None:
    """Create the ownership marker of `unit`, and of the other units that its guard covers."""
    for name in (*covered, unit):
        (MARKERS / name).mkdir(mode=0o755, parents=True, exist_ok=True)
        (MARKERS / name / unit).touch(mode=0o644)


def forbid_start(unit: str) -> None:
    """Delete the ownership markers of a unit's guard. A running unit keeps running."""
    for marker in list(MARKERS.glob(f"*/{unit}")):
        marker.unlink(missing_ok=True)


def may_start(unit: str) -> bool:
    """Return whether the unit's own guard has an ownership marker on this node."""
    return (MARKERS / unit / unit).exists()


def set_released(unit: str, *, released: bool) -> None:
    """Request that the unit keeps running when its resource is stopped, or withdraw the request.

    Do nothing on a standby. `GuardedUnit.is_released` states when the kits honor the request.
    """
    if may_start(unit):
        (MARKERS / unit / unit).write_text(_RELEASED if released else "")


def is_released(unit: str) -> bool:
    """Return whether `set_released` has been called for the unit since the cluster last started it."""
    return may_start(unit) and (MARKERS / unit / unit).read_text() == _RELEASED


def _file_name(unit: str) -> str:
    return f"{PREFIX}{unit}.conf"


def _own_drop_in(directory: Path, unit: str) -> Path:
    return directory / f"{unit}.d" / _file_name(unit)


def _covered_by(files: Iterable[Path]) -> list[str]:
    return [path.parent.stem for path in files if path.parent != NEEDRESTART]


def _installed_files(unit: str) -> dict[Path, str]:
    return {path: path.read_text(errors="replace") for path in guard_files(unit)}


def _mount_condition(point: Path) -> str:
    return f"ConditionPathIsMountPoint={str(point).replace('%', '%%')}"


def _drop_in(unit: str, covered: str, mounts: Collection[Path]) -> str:
    lines = [
        f"# Written by Kagemusha, which allows {unit} to start only on the active node.",
        "# Without this file, the unit could start on stale data.",
        "# If no cluster manages the unit and this host has its current data, remove the guard with:",
        f"# {describe_removal(unit)}",
        "[Unit]",
        f"ConditionDirectoryNotEmpty={MARKERS / covered}",
        *map(_mount_condition, sorted(mounts)),
        "# At a host shutdown, the unit keeps running until the handover stops it.",
        f"Before={SHUTDOWN_UNIT}",
    ]
    return "".join(f"{line}\n" for line in lines)


def _needrestart_settings(units: Iterable[str]) -> str:
    lines = (f"$nrconf{{override_rc}}{{'^' . quotemeta('{name}') . '$'}} = 0;\n" for name in sorted(units))
    return "# Written by Kagemusha. `kage status` shows when a restart is due.\n" + "".join(lines)


def _reload_flag(unit: str) -> Path:
    return MARKERS / f"{unit}.reload"


async def _replace_files(unit: str, old: Mapping[Path, str], new: Mapping[Path, str]) -> None:
    """Change a guard's files. A flag requests the reload of systemd, which thus survives an interruption."""
    if old != new:
        _reload_flag(unit).parent.mkdir(mode=0o755, exist_ok=True)
        _reload_flag(unit).touch()
        await asyncio.to_thread(_write_files, old, new)


async def _reload_if_pending(run: Run, units: Iterable[str]) -> None:
    if flags := list(filter(Path.exists, map(_reload_flag, units))):
        await _reloaders.setdefault(asyncio.get_running_loop(), _Reloader()).reload(run)
    for flag in flags:
        flag.unlink(missing_ok=True)


def _write_files(old: Mapping[Path, str], new: Mapping[Path, str]) -> None:
    for path, text in new.items():
        file_labels.make_directories(path.parent, 0o755)
        replace_file(path, text.encode(), mode=0o644)
    for path in old.keys() - new.keys():
        path.unlink(missing_ok=True)
        with suppress(OSError):  # The directory contains other files.
            path.parent.rmdir()
            if path.parent == NEEDRESTART:
                NEEDRESTART.parent.rmdir()
