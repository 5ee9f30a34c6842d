"""Record a unit's start guard, which outlives an upgrade, in host_files.json."""

import json
import sys
import tempfile
from pathlib import Path
from unittest import mock

from recovery_kits.systemd import guard

UNIT, JOB, MOUNT = "report.timer", "report.service", Path("/srv/reports")


def guard_directories(root: Path) -> dict[str, Path]:
    """Return the directories of the module `guard` by name, moved below `root`."""
    return {name: root / getattr(guard, name).relative_to("/") for name in ("UNITS", "MARKERS")}


def write_files(root: Path) -> None:
    """Write the guard of a unit that this node owns and has released."""
    drop_ins = {name: guard._drop_in(UNIT, name, [MOUNT]) for name in (UNIT, JOB)}
    with mock.patch.multiple(guard, **guard_directories(root)):
        paths = {name: guard.UNITS / f"{name}.d" / guard._file_name(UNIT) for name in drop_ins}
        guard._write_files({}, {paths[name]: text for name, text in drop_ins.items()})
        guard.allow_start(UNIT, [JOB])
        guard.set_released(UNIT, released=True)


def main(folder: Path) -> None:
    """Write host_files.json, which maps each path to its content in Latin-1."""
    with tempfile.TemporaryDirectory() as directory:
        write_files(root := Path(directory))
        paths = sorted(path for path in root.rglob("*") if path.is_file())
        files = {str(path.relative_to(root)): path.read_bytes().decode("latin-1") for path in paths}
    (folder / "host_files.json").write_text(json.dumps(files, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
