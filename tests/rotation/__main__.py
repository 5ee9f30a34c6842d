"""Print the names of the parts that do not run whole on a day. CI skips the steps of those names."""

import argparse
from datetime import date
from pathlib import Path

from tests.rotation.schedule import PARTS, Schedule


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.rotation", description=__doc__)
    parser.add_argument("day", type=date.fromisoformat, metavar="YYYY-MM-DD")
    schedule = Schedule.load(Path.cwd(), parser.parse_args().day)
    print(*(part.name for part in PARTS if not schedule.runs_whole(part)))


if __name__ == "__main__":
    main()
