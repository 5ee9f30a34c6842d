"""The entry point of the helper processes: `python -I -S …/recording SOCKET ROLE LIMIT`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[3])
    from recovery_kits.mirror.recording.program import main

    main(*sys.argv[1:])
