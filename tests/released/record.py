"""Records a release for the compatibility tests: `python -m tests.released.record COMMIT [RECORDER …]`.

Each module of `recorders` runs with that commit's code and writes to the directory tests/released/COMMIT.
Then add the commit to `RELEASED` in checkout.py and commit the directory, so that every later version is
tested against it.

A recorder imports the module paths and names of the newest release, not those of the current code. It may
therefore fail with an older commit, whose existing recordings remain valid. The recorders `modules` and
`python_api` work with every release.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.released.checkout import ROOT, release_environment

HERE = Path(__file__).parent


def main(commit: str, *only: str) -> None:
    """Run the recorders named in `only`, or all of them, and stop at the first failure."""
    folder = HERE / commit
    folder.mkdir(exist_ok=True)
    for module in sorted((HERE / "recorders").glob("[a-z]*.py")):
        if not only or module.stem in only:
            print(f"{commit}: {module.stem}", flush=True)
            subprocess.run(
                [sys.executable, "-P", "-m", f"tests.released.recorders.{module.stem}", folder],
                check=True, cwd=ROOT, env={**os.environ, **release_environment(commit)}, timeout=300,
            )  # fmt: skip


if __name__ == "__main__":
    main(*sys.argv[1:])
