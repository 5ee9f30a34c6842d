"""Executes a host request on this host. The functions block, and must not run on an event loop.

Invariants:
- The earlier state of a unit or directory is recorded on disk before it is changed.
- A unit is guarded before it is enabled or loses its data, and until its data is back.
"""

import asyncio
import socket
from pathlib import Path
from typing import assert_never

from agent.api.reports.operation_record import move_journal_path
from agent.api.requests.hosts import (
    ConfirmPlan,
    Delegate,
    FindJobs,
    HostError,
    HostReport,
    HostRequest,
    Inspect,
    ListDisks,
    ListRuns,
    ListSockets,
    Measure,
    Prepare,
    PrepareMirror,
    Retire,
    Revert,
    StartPlan,
    Survey,
)
from agent.guided.hosts import data_size, directories, guided_runs, mirror_setup, removal, system
from agent.guided.hosts.record import load_record, save_record
from agent.readiness.jobs.finder import JobFinder
from agent.readiness.jobs.trace import Subject
from agent.system.devices import list_devices
from recovery_kits.systemd import guard
from recovery_kits.systemd.listening import inspect_coverage
from recovery_kits.systemd.unit import QUERY_ERRORS


def execute(request: HostRequest, state_dir: Path) -> HostReport:
    """Execute a request, and return its result or the reason for its failure."""
    try:
        _require_application_units(request)
        return _dispatch(request, state_dir)
    except HostError as error:
        return HostReport(error=error.text, hint=error.hint)
    except QUERY_ERRORS as error:
        return HostReport(error=str(error))


def _dispatch(request: HostRequest, state_dir: Path) -> HostReport:
    match request:
        case Inspect():
            return _inspect(request, state_dir)
        case ListDisks() | Survey() | Measure() | ListSockets():
            return _survey(request)
        case FindJobs():
            return _find_jobs(request)
        case PrepareMirror():
            _prepare_mirror(request, state_dir)
        case Prepare():
            _prepare(request, state_dir)
        case Revert():
            _revert(request, state_dir)
        case Retire():
            return removal.retire(request, state_dir)
        case Delegate():
            return removal.delegate(request, state_dir)
        case StartPlan() | ConfirmPlan() | ListRuns():
            return HostReport(runs=guided_runs.execute(request, state_dir))
        case _:
            assert_never(request)
    return HostReport(record=load_record(state_dir, request.hierarchy))


def _require_application_units(request: HostRequest) -> None:
    for unit in request.units:
        if guard.is_system_unit(unit):
            raise HostError(f"{unit} is needed on every node", "name only the application's own units")


def _survey(request: ListDisks | Survey | Measure | ListSockets) -> HostReport:
    if isinstance(request, ListSockets):
        inspection = inspect_coverage(system.run_async, request.units, request.address)
        return HostReport(coverage=asyncio.run(inspection))
    if isinstance(request, Measure):
        return HostReport(sizes=data_size.measure_directories(request.directories))
    disks = mirror_setup.list_free_disks()
    if isinstance(request, ListDisks):
        return HostReport(free_disks=disks)
    return HostReport(
        free_disks=disks,
        unit_names=system.list_services(),
        running_units=system.list_running_services(),
        devices=list_devices(),
    )


def _find_jobs(request: FindJobs) -> HostReport:
    subject = Subject(
        name=request.hierarchy,
        directories=request.directories,
        mount_points=request.mount_points,
        units=request.managed,
    )
    search = JobFinder(system.run_async).find_unguarded(subject, list(map(Path, request.accepted)))
    return HostReport(jobs=asyncio.run(search))


def _inspect(request: Inspect, state_dir: Path) -> HostReport:
    places = dict[str, str]()
    for path in request.directories:
        directories.require_replaceable(Path(path), state_dir)
        directories.require_private(place := directories.original_place(Path(path)))
        places[path] = str(place)
    if request.disk:
        mirror_setup.needs_mdadm_change()
    return HostReport(
        record=load_record(state_dir, request.hierarchy),
        units={unit: system.unit_state(unit) for unit in request.units},
        disk=mirror_setup.describe_disk(request.disk) if request.disk else None,
        places=places,
        host_name=socket.gethostname(),
        accounts=system.local_accounts() if request.units else {},
        has_unfinished_move=move_journal_path(state_dir, request.hierarchy).exists(),
    )


def _prepare_mirror(request: PrepareMirror, state_dir: Path) -> None:
    record, point = load_record(state_dir, request.hierarchy), mirror_setup.mount_point(request.hierarchy)
    # The hierarchy is new. Reverting to the record of a deleted one would start the units on outdated data.
    record.units, record.originals = {}, {}
    save_record(state_dir, request.hierarchy, record)
    changed = mirror_setup.configure_mdadm() if mirror_setup.needs_mdadm_change() else []
    if not point.is_dir():
        directories.make_mount_point(point)
        changed.append(point)
    record.files = sorted({*record.files, *map(str, changed)})
    save_record(state_dir, request.hierarchy, record)


def _prepare(request: Prepare, state_dir: Path) -> None:
    record, paths = load_record(state_dir, request.hierarchy), list(map(Path, request.directories))
    for path in paths:
        directories.require_replaceable(path, state_dir)
    record.units = {unit: system.unit_state(unit) for unit in request.units} | record.units
    save_record(state_dir, request.hierarchy, record)
    guarded = [unit for unit in request.units if unit not in request.unguarded]
    system.set_all_enabled([unit for unit in request.units if unit not in guarded], enabled=False)
    if request.keeps_running:  # On the active node, the kit installs the guards.
        return
    system.close_guards(guarded, [mirror_setup.mount_point(request.hierarchy), *paths] if paths else [])
    system.set_all_enabled([unit for unit in guarded if unit in request.enabled], enabled=True)
    system.stop_units(request.units)
    for path in paths:
        if str(path) not in record.originals or directories.has_entries(path):
            place = directories.original_place(path) if path.exists() else None
            if place:  # The record must not name a path that another user could fill.
                directories.make_private_parents(place)
            record.originals[str(path)] = str(place or "")
            save_record(state_dir, request.hierarchy, record)
            if place:
                directories.rename(path, place)
        original = record.originals[str(path)]
        directories.make_mount_point(path, directories.secure(Path(original)) if original else None)


def _revert(request: Revert, state_dir: Path) -> None:
    record = load_record(state_dir, request.hierarchy)
    for path in request.directories:
        if (original := record.originals.pop(path, None)) is not None:
            directories.require_replaceable(Path(path), state_dir)
            directories.put_back(Path(path), Path(original) if original else None)
    earlier = {
        unit: request.states.get(unit, record.units.pop(unit))
        for unit in request.units
        if unit in record.units
    }
    system.set_all_enabled([unit for unit, state in earlier.items() if not state.enabled], enabled=False)
    system.set_all_enabled([unit for unit, state in earlier.items() if state.enabled], enabled=True)
    # An earlier guard may protect stale data.
    unguarded = [unit for unit, state in earlier.items() if state.running or not state.guarded]
    if unguarded:
        asyncio.run(guard.remove_guard(system.run_async, *unguarded))
    for unit, state in earlier.items():
        if state.running:
            system.start_unit(unit)
    save_record(state_dir, request.hierarchy, record)
