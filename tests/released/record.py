"""Records a release for the tests here: `python -m tests.released.record COMMIT [WHAT …]`.

Every module of `recorders` is run with that commit's code and writes into the folder of its name. Say the
commit in `RELEASED` (checkout.py) too, and commit the folder: from then on each later version is held to it.
A recorder imports the module paths and names of the newest release, not those of the current code. It may not
fit an older commit; the recordings of that commit stay. `modules` and `python_api` fit every release.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.released.checkout import ROOT, on_path

HERE = Path(__file__).parent


def main(commit: str, *only: str) -> None:
    """Run them one after the other; the first that fails ends it."""
    folder = HERE / commit
    folder.mkdir(exist_ok=True)
    for module in sorted((HERE / "recorders").glob("[a-z]*.py")):
        if not only or module.stem in only:
            print(f"{commit}: {module.stem}", flush=True)
            subprocess.run(
                [sys.executable, "-P", "-m", f"tests.released.recorders.{module.stem}", folder],
                check=True, cwd=ROOT, env={**os.environ, **on_path(commit)}, timeout=300,
            )  # fmt: skip


if __name__ == "__main__":
    main(*sys.argv[1:])
