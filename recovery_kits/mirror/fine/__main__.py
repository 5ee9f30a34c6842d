"""The entry point of the helper process: `python -I -S …/fine WRAPPER REQUEST`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[3])
    from recovery_kits.mirror.fine.helper import main

    main(*sys.argv[1:])
