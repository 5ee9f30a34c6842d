"""The transitions of the exhaustive search: the default next event, and every deviation from it.

The deviations are:
- An item in flight arrives out of order, is lost, or is delayed while time advances.
- A request to the arbiter times out on the client but is applied later.
- An agent is killed and restarts, losing its pending disk writes.
- A host loses power and boots, or a host that was off boots.
- An agent is frozen while time advances.
- A link between the nodes (in one or both directions) or to the arbiter is cut or restored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from tests.simulation.small import MACHINES, Small

Move = tuple[str, Callable[[Small], None]]


def usual(world: Small) -> Move:
    """Return the default transition: the oldest item in flight arrives, or time advances if there is none."""
    if not world.flying:
        return "time passes", lambda after: after.pass_time()
    _, kind, to, _, _ = world.flying[0]
    return f"{kind} arrives ({to})", lambda after: after.arrive(0)


def deviations(world: Small) -> Iterator[Move]:
    """Yield every transition other than the default, each with a description for the trace."""
    yield from _in_flight(world)
    for machine in MACHINES:
        if machine in world.states:
            yield (
                f"time passes while the agent on {machine} is frozen",
                partial(Small.pass_time, still=machine),
            )
            restart = partial(Small.start, me=machine, same_boot=True)
            yield f"{machine}'s agent is killed and starts again", restart
            yield f"{machine} loses its power and boots", partial(Small.power_cut, me=machine)
        elif world.lives[machine] > 1:
            yield f"{machine}, which was off, boots", partial(Small.power_cut, me=machine)
    for description, links in _links(world):
        if len({world.cut[link] for link in links}) == 1:
            change = "restored" if world.cut[links[0]] else "cut"
            yield f"{description} is {change}", _toggling(links)


def _in_flight(world: Small) -> Iterator[Move]:
    for index, (_, kind, to, _, _) in enumerate(world.flying):
        if index > 0:
            yield f"{kind} arrives out of order ({to})", partial(Small.arrive, which=index)
        if kind not in {"record", "late request"} and not (kind == "answer" and world.is_silence(index)):
            yield f"{kind} is lost ({to})", partial(Small.lose, which=index)
        if kind == "request":
            yield f"the arbiter request of {to} times out", partial(Small.give_up_on, which=index)
    if world.flying:
        yield "time passes while items are in flight", Small.pass_time


def _links(world: Small) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the groups of links that are cut or restored together, each with a description."""
    on = list(world.states)
    for machine in on:
        yield f"the link from {machine} to its peer", (machine,)
        yield f"the link between {machine} and the arbiter", (f"{machine}!",)
    yield "the network between the nodes", tuple(on)
    for machine in on:
        yield f"all connectivity of {machine}", (*on, f"{machine}!")


def _toggling(links: tuple[str, ...]) -> Callable[[Small], None]:
    return lambda after: after.toggle(*links)
