"""Runs `kage protect` and `kage unprotect` for the console: first a dry run, then the confirmed run.

Each of the two has a directory and a unit. The confirmation renames the directory of the dry run.

Invariants:
- A field of a request becomes the value of one option or an operand, and never an option.
- A plan is confirmed at most once, and only with the name of every disk that it formats.
- No command is started while another of the console's is running on this host.
"""

import shlex
import shutil
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from agent.api.reports.run_record import PHRASE_SUFFIX, RECORD_VARIABLE, Line, RunRecord
from agent.api.requests.hosts import (
    ConfirmPlan,
    GuidedRequest,
    GuidedRun,
    HostError,
    Protect,
    StartPlan,
    Unprotect,
)
from agent.config.toml.spelling import trim
from agent.guided.hosts import detached, system
from agent.guided.hosts.run_records import load_record
from agent.guided.pinned_plan import PLAN_VARIABLE, load_plan
from agent.storage.documents import inspect_document, read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file
from agent.system.text import PROGRESS_VARIABLE

_PLAN, _RUN = "guided-plan", "guided-run"
_State = Literal["running", "done", "failed", "interrupted"]
# Released clients take "done" to mean that nothing is left to do.
_STATES: dict[str, _State] = {"planned": "done", "completed": "done", "interrupted": "interrupted"}
_KILLED = 128  # The shell adds this to the number of the signal that has ended a command.
_lock = threading.Lock()  # Without it, a run whose unit is about to start would appear to be interrupted.


def build_arguments(command: Protect | Unprotect, *, is_test: bool = False) -> list[str]:
    """Return the arguments of `kage` for a command."""
    if isinstance(command, Unprotect):
        return ["unprotect", *["--keep-address"] * command.keep_address, "--", command.name]
    disks = ",".join(f"{node}={disk}" for node, disk in command.disks.items())
    values = [("name", command.name), *(("data", path) for path in command.data), ("mirror", disks)]
    values += [("vip", command.vip), ("check", command.check), *(("accept", path) for path in command.accept)]
    values += [*(("export", entry) for entry in command.export), ("mirror-path", command.mirror_path)]
    values += [("backup-every", command.backup_every or None)]
    values += [("copy-backups-to", command.copy_backups_to or None)]
    options = [f"--{name}={value}" for name, value in values if value] + ["--no-vip"] * command.no_vip
    if command.use_local_data:
        options.append("--use-local-data")
    if command.follow:
        options.append("--follow")
    if is_test:
        options.append("--test")
    if disks or command.erase_unrecognised:  # With an empty list, even the dry run refuses such a disk.
        options.append(f"--erase-unrecognised={','.join(command.erase_unrecognised)}")
    return ["protect", *options, "--", *command.units]


def execute(request: GuidedRequest, state_dir: Path) -> list[GuidedRun]:
    """Start a command unless the request is `ListRuns`, and describe this host's runs. Blocks."""
    plan_dir, run_dir = state_dir / _PLAN, state_dir / _RUN
    with _lock:
        if isinstance(request, StartPlan):
            _require_idle(state_dir)
            _delete(plan_dir)
            plan_dir.mkdir(mode=0o700)
            _start(plan_dir, request, request.command, is_test=bool(request.test))
        elif isinstance(request, ConfirmPlan):
            _require_idle(state_dir)
            plan = _find_confirmed(request, _describe(plan_dir))
            _delete(run_dir)
            for path in plan_dir.glob("kage.*"):
                path.unlink()
            _start(plan_dir.rename(run_dir), request, plan.command, is_test=plan.is_test)
        return [run for run in map(_describe, (plan_dir, run_dir)) if run]


def find_mistyped_disks(plan: GuidedRun, typed: Mapping[str, str]) -> dict[str, str]:
    """Return each node's disk that a plan formats, unless the user has typed its name."""
    return {node: disk for node, disk in plan.disks.items() if trim(typed.get(node, "")) != trim(disk)}


def _require_idle(state_dir: Path) -> None:
    detached.require_default_directories(state_dir)
    runs = (_describe(state_dir / name) for name in (_PLAN, _RUN))
    if any(run and run.state == "running" for run in runs):
        raise HostError("another `kage protect` or `kage unprotect` is running", "wait until it has ended")


def _find_confirmed(request: ConfirmPlan, plan: GuidedRun | None) -> GuidedRun:
    if plan is not None and plan.id != request.id:
        raise HostError(f"a later plan of {plan.user} has replaced this plan", "review the plan again")
    if plan is None or plan.state != "done":
        raise HostError("this plan has failed, or has been replaced or used", "review the plan again")
    for node, disk in find_mistyped_disks(plan, request.disks).items():
        raise HostError(f"the plan formats {disk} on {node}", "type the name of that disk to confirm")
    return plan


def _delete(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def _start(
    directory: Path, request: StartPlan | ConfirmPlan, command: Protect | Unprotect, *, is_test: bool
) -> None:
    is_plan = directory.name == _PLAN
    verb, *arguments = build_arguments(command, is_test=is_test)
    run = GuidedRun(
        id=request.id, user=request.user, time=time.time(), command=command, is_plan=is_plan, is_test=is_test
    )
    replace_file(directory / "kage.json", msgspec.json.encode(run))
    _progress_path(directory).write_bytes(b"")
    if record := load_record(directory / "record.json"):  # The run starts with the steps of its plan.
        replace_file(directory / "record.json", msgspec.json.encode(replace(record, outcome="")))
    files = {PLAN_VARIABLE: str(directory / "plan.json"), PROGRESS_VARIABLE: str(_progress_path(directory))}
    files[RECORD_VARIABLE] = str(directory / "record.json")
    arguments = [verb, "--dry-run" if is_plan else "--yes", *arguments]
    detached.start(_unit(directory), directory / "kage", arguments, {"SUDO_USER": request.user, **files})


def _describe(directory: Path) -> GuidedRun | None:
    run = read_document(StoreKind.GUIDED_RUN, directory / "kage.json", GuidedRun).content
    if run is None:
        return None
    base = directory / "kage"
    state, record = _find_state(directory)
    if state == "running":
        run = _with_progress(run, _progress_path(directory))
    return replace(
        run,
        state=state,
        record=record,
        command_line=shlex.join(["kage", *build_arguments(run.command, is_test=run.is_test)]),
        output=detached.read_output(base) or "",
        disks=load_plan(directory / "plan.json").disks,
    )


def _find_state(directory: Path) -> tuple[_State, RunRecord | None]:
    """Return the state of a run, and its record. Each process is checked before its record is read."""
    base, path = directory / "kage", directory / "record.json"
    if detached.read_exit_code(base) is None and system.is_running(_unit(directory)):
        return "running", load_record(path)
    record = load_record(path)
    if record and record.repetition_unit and not record.outcome:
        if system.is_running(record.repetition_unit):
            return "running", record
        record = load_record(path)
    if record and record.outcome:
        return _STATES.get(record.outcome, "failed"), record
    # The command has crashed, or belongs to a release without records.
    if (code := detached.read_exit_code(base)) is None or code > _KILLED:
        return "interrupted", record
    return "failed" if code else "done", record


def _with_progress(run: GuidedRun, path: Path) -> GuidedRun:
    with suppress(FileNotFoundError):  # The command may be rewriting a file.
        run = replace(run, progress=path.read_text(errors="replace"))
        if (line := inspect_document(Path(f"{path}{PHRASE_SUFFIX}"), Line).content) is not None:
            run = replace(run, progress_line=line)
    return run


def _unit(directory: Path) -> str:
    return f"kagemusha-{directory.name}.service"


def _progress_path(directory: Path) -> Path:
    return (
        detached.RUNTIME_DIR / f"{directory.name}.progress"
    )  # Its frequent writes must not wait for a disk.
