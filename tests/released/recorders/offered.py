"""Every name that somebody outside may rely on, in offered.json."""

import json
import sys
from pathlib import Path

from tests.released.offered import offered
from tests.released.recorders.files import ROOT


def main(folder: Path) -> None:
    """Write it."""
    (folder / "offered.json").write_text(json.dumps(offered(ROOT), indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
