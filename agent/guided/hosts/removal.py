"""Executes the host requests of `kage unprotect` and `kage cluster destroy`. The functions block.

Invariants:
- A former standby loses a unit's start guard only if the service has no replicated data, the unit is disabled
  on disk, and no other unit pulls it in.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path

from agent.api.requests.hosts import Delegate, HostError, HostRecord, HostReport, Retire
from agent.guided.hosts import detached, directories, system
from agent.guided.hosts.record import (
    load_record,
    pending_preparation_path,
    pending_settings_path,
    save_record,
)
from agent.reconfig.addresses.kept import read_address_units
from agent.system.files.atomic_file import replace_file
from agent.system.systemd.unit_properties import split_list
from recovery_kits.systemd import guard

DIRECTORY = "unprotect"  # In the state directory.
STARTED_BY = "WantedBy,RequiredBy,BoundBy,UpheldBy,TriggeredBy"
DELEGATE_UNIT = "kagemusha-removal.service"


def show(unit: str, properties: str) -> list[str]:
    """Return the words in the values of a unit's comma-separated properties."""
    return list(split_list(system.systemctl("show", "--value", f"--property={properties}", "--", unit)))


def flush_units() -> None:
    """Make the changes to this host's units survive a power cut."""
    system.run("sync", "--file-system", "--", str(guard.UNITS))


def find_address_units(addresses: Collection[str]) -> list[Path]:
    """Return the units with which an earlier `kage unprotect` kept one of these addresses on this host."""
    return [unit.path for unit in read_address_units() if not set(unit.addresses).isdisjoint(addresses)]


def delete_address_units(addresses: Collection[str]) -> None:
    """Delete the units that `find_address_units` returns."""
    for path in find_address_units(addresses):
        system.systemctl("disable", "--now", "--no-reload", "--", path.name)
        path.unlink()
        system.systemctl("daemon-reload")


def retire(request: Retire, state_dir: Path) -> HostReport:
    """Disable the units on a former standby, and report the files that remain."""
    units = request.units
    installed = [unit for unit in units if system.unit_state(unit).exists]
    if running := next(filter(system.is_running, installed), None):
        raise HostError(f"{running} is running on this standby", "stop it, and run the same command again")
    system.set_all_enabled(installed, enabled=False)
    delete_address_units(request.addresses)
    flush_units()
    is_pulled_in = any(set(show(unit, STARTED_BY)).difference(units) for unit in installed)
    for unit in units:
        guard.forbid_start(unit)
    if request.keeps_guards or is_pulled_in:
        system.close_guards([unit for unit in units if not guard.guard_files(unit)], [])
    else:
        asyncio.run(guard.remove_guard(system.run_async, *units))
    record = forget(state_dir, request.hierarchy)
    replace_file(_retirement_path(state_dir, request.hierarchy), request.receipt.encode())
    return HostReport(
        record=record,
        guards=[str(path) for unit in units for path in guard.guard_files(unit)],
        occupied=[path for path in record.originals if directories.has_entries(Path(path))],
    )


def is_retired(state_dir: Path, hierarchy: str, receipt: str) -> bool:
    """Return whether `retire` has finished for the removal with this id."""
    path = _retirement_path(state_dir, hierarchy)
    return path.exists() and path.read_bytes() == receipt.encode()


def move_record_path(state_dir: Path, hierarchy: str) -> Path:
    """Return the file that describes a database which `kage protect` has moved to a directory under /mnt."""
    return state_dir / "protect" / f"{hierarchy}.json"


def forget(state_dir: Path, hierarchy: str) -> HostRecord:
    """Delete the records that a later `kage protect` would take for its own, and return the host's record."""
    record = load_record(state_dir, hierarchy)
    record.originals = {
        path: original and str(directories.secure(Path(original)))
        for path, original in record.originals.items()
    }
    move_record_path(state_dir, hierarchy).unlink(missing_ok=True)
    pending_settings_path(state_dir, hierarchy).unlink(missing_ok=True)
    pending_preparation_path(state_dir, hierarchy).unlink(missing_ok=True)
    save_record(state_dir, hierarchy, HostRecord())
    return record


def delegate(request: Delegate, state_dir: Path) -> HostReport:
    """Start the requested command unless it has been started, and report its result once it has one."""
    detached.require_default_directories(state_dir)
    base = detached.RUNTIME_DIR / f"removal-{request.attempt}"
    if system.is_running(DELEGATE_UNIT):  # This may also be the command of an interrupted caller.
        return HostReport()
    if (output := detached.read_output(base)) is not None:
        code = detached.read_exit_code(base)
        return HostReport(exit_code=1 if code is None else code, output=output)
    for path in detached.RUNTIME_DIR.glob("removal-*"):
        path.unlink()
    verb = ["cluster", "destroy", "--this-node"] if request.destroys else ["unprotect", request.hierarchy]
    flags = [
        "--json",
        "--dry-run" if request.dry_run else "--yes",
        *["--keep-address"] * request.keep_address,
    ]
    detached.start(DELEGATE_UNIT, base, [*verb, *flags], {"SUDO_USER": request.user} if request.user else {})
    return HostReport()


def _retirement_path(state_dir: Path, hierarchy: str) -> Path:
    return state_dir / DIRECTORY / f"{hierarchy}.retired"
