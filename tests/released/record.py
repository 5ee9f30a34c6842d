"""Records a release for the compatibility tests: `python -m tests.released.record COMMIT [RECORDER …]`.

Each module of `recorders` runs with that commit's code and writes to the directory tests/released/COMMIT.
Then add the commit to `VERSIONS` in checkout.py and commit the directory. Every later version is tested
against its stored data, and the next release also against its interfaces.

The recorders follow the current code, which test_recorders.py enforces. Record a release before the code
changes again. A recorder may fail with an older commit, whose existing recordings remain valid.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.released.checkout import ROOT, checkout

HERE = Path(__file__).parent
RECORDERS = sorted(module.stem for module in (HERE / "recorders").glob("[a-z]*.py"))


def run_recorder(name: str, source: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run one recorder with the product code in `source`, and let it write to `folder`."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("KAGE_")}
    return subprocess.run(
        [sys.executable, "-P", "-m", f"tests.released.recorders.{name}", folder],
        env=environment | {"PYTHONPATH": f"{source}:{ROOT}"},
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=300,
    )  # fmt: skip


def main(commit: str, *only: str) -> None:
    """Run the recorders named in `only`, or all of them, and report those that fail."""
    source, folder, failed = checkout(commit), HERE / commit, []
    folder.mkdir(exist_ok=True)
    for name in only or RECORDERS:
        done = run_recorder(name, source, folder)
        print(f"{commit}: {name}\n{done.stdout}{done.stderr}", end="", flush=True)
        if done.returncode:
            failed.append(name)
    if failed:
        sys.exit(f"The recording is incomplete, because these recorders failed: {', '.join(failed)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
