"""A command that regenerates the replies in scenario transcripts from the current code.

`python -m tests.scenarios [FILE ...]` rewrites the named files, or all of them if none is named.
"""

import sys
from pathlib import Path

from tests.scenarios.player import replay_transcript

for file in map(Path, sys.argv[1:] or sorted(map(str, Path(__file__).parent.glob("*.txt")))):
    file.write_text(replay_transcript(file.read_text()))
