"""Reads the remedies of `kage ready` as an administrator does."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from tests.apps.site import OWNER, STANDBY

_COPY = re.compile(r"kage ready \S+ --copy")
# These remedies ask for work that only the administrator knows how to do.
_REPEAT = re.compile(r"\b(deploy|install|set) (the same|it|them)\b")


@dataclass(frozen=True)
class Step:
    """A command to run on a node. Without a command, the administrator repeats the change there."""

    node: str
    command: str = ""


def read_remedies(problems: Iterable[str], owner: str, standby: str) -> list[Step]:
    """Return the first choice of each remedy, without repetitions. Omit one that gives no instruction."""
    remedies = (line.removeprefix("remedy: ") for line in problems if line.startswith("remedy: "))
    return list(dict.fromkeys(filter(None, (_read(remedy, owner, standby) for remedy in remedies))))


def _read(remedy: str, owner: str, standby: str) -> Step | None:
    if match := re.search(r"`(kage ready \S+) --diff`, then use --copy", remedy):
        return Step(owner, f"{match[1]} --copy --yes")
    if match := re.match(r"(user|group)(add|mod) .*", remedy):
        return Step(standby, match[0])
    before, _, rest = remedy.partition("`")
    command, _, after = rest.partition("`")
    if _REPEAT.search(before):
        return Step(standby)
    if not command:
        return None
    place = re.search(rf"\bon ({OWNER}|{STANDBY})\b", before + re.split(r"[,;]", after)[0])
    node = place[1] if place else owner if command.startswith("kage ") else standby
    return Step(node, f"{command} --yes" if _COPY.match(command) and "--yes" not in command else command)
