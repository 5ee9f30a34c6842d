"""Generates, prints and parses schedules, such as `reboot@standby,partition+switchover+cut-power:2.5`."""

import random
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tests.soak.operations import DAMAGES, DEFECTS, FAULTS, MOVES, OPERATIONS, UNPROTECTING, WORK

_ACTION = re.compile(r"([a-z0-9-]+)(?:@(owner|standby))?(?::([0-9]+(?:\.[0-9]+)?))?")
MAX_DELAY_S = 8.0


@dataclass(frozen=True)
class Action:
    """An operation on the node that has a role when the step begins."""

    name: str
    role: str = "owner"
    delay_s: float = 0.0

    def __str__(self) -> str:
        return self.name + "@standby" * (self.role == "standby") + f":{self.delay_s:g}" * bool(self.delay_s)


Step = tuple[Action, ...]  # The defects come first, and the other actions then run concurrently.


def render(steps: Iterable[Step]) -> str:
    """Return the text from which `parse` restores the steps."""
    return ",".join("+".join(map(str, step)) for step in steps)


def parse(text: str) -> list[Step]:
    """Return the steps of a schedule, or raise ValueError."""
    return [tuple(map(_parse_action, step.split("+"))) for step in text.split(",")]


def _parse_action(text: str) -> Action:
    match = _ACTION.fullmatch(text.strip())
    if not match or match[1] not in OPERATIONS:
        raise ValueError(f"{text!r} is not NAME[@standby][:SECONDS]; the names are {', '.join(OPERATIONS)}")
    return Action(match[1], match[2] or "owner", float(match[3] or 0))


def generate(seed: int) -> Iterator[Step]:
    """Yield the endless schedule of a seed. Every operation of a kind occurs before any is repeated."""
    rng = random.Random(seed)

    def deal(names: list[str]) -> Iterator[Action]:
        while True:
            for name in rng.sample(names, len(names)):
                yield Action(name, rng.choice(("owner", "owner", "standby")))

    work = deal(list(WORK))
    defects, faults = deal(list(DEFECTS)), deal(list(FAULTS))
    damages, moves = deal(list(DAMAGES)), deal(list(MOVES))
    while True:
        if rng.random() < 0.25:
            yield next(damages), Action(next(moves).name)
            continue
        first = next(work if rng.random() < 0.75 else faults)
        step: Step = (first,)
        if first.name not in UNPROTECTING:
            if rng.random() < 0.35:
                step = (next(defects), *step)
            if first.name in WORK and rng.random() < 0.35:
                fault = next(faults)
                step = (*step, Action(fault.name, fault.role, round(rng.uniform(0, MAX_DELAY_S), 1)))
        yield step
