"""The transitions of the exhaustive search: the default next event, and every deviation from it.

The deviations are:
- An item in flight arrives out of order, is lost, or is delayed while time advances.
- A request to the arbiter times out on the client but is applied later.
- An agent is killed and restarts, losing its pending disk writes.
- A host loses power and boots, or a host that was off boots.
- An agent is frozen while time advances.
- A link between the nodes (in one or both directions) or to the arbiter is cut or restored.
"""

from collections.abc import Callable, Iterator
from functools import partial

from tests.simulation.small_world import MACHINES, SmallWorld

Transition = tuple[str, Callable[[SmallWorld], None]]


def default_transition(world: SmallWorld) -> Transition:
    """Return the default transition: the oldest item in flight arrives, or time advances if there is none."""
    if not world.in_flight:
        return "time passes", lambda after: after.advance_time()
    _, kind, to, _, _ = world.in_flight[0]
    return f"{kind} arrives ({to})", lambda after: after.deliver(0)


def deviations(world: SmallWorld) -> Iterator[Transition]:
    """Yield every transition other than the default, each with a description for the trace."""
    yield from _delivery_deviations(world)
    for machine in MACHINES:
        if machine in world.states:
            yield (
                f"time passes while the agent on {machine} is frozen",
                partial(SmallWorld.advance_time, frozen_host=machine),
            )
            restart = partial(SmallWorld.start, me=machine, same_boot=True)
            yield f"{machine}'s agent is killed and starts again", restart
            yield f"{machine} loses its power and boots", partial(SmallWorld.power_cut, me=machine)
        elif world.incarnations[machine] > 1:
            yield f"{machine}, which was off, boots", partial(SmallWorld.power_cut, me=machine)
    for description, links in _link_groups(world):
        if len({world.cut[link] for link in links}) == 1:
            change = "restored" if world.cut[links[0]] else "cut"
            yield f"{description} is {change}", _toggle_action(links)


def _delivery_deviations(world: SmallWorld) -> Iterator[Transition]:
    for index, (_, kind, to, _, _) in enumerate(world.in_flight):
        if index > 0:
            yield f"{kind} arrives out of order ({to})", partial(SmallWorld.deliver, index=index)
        if kind not in {"record", "late request"} and not (kind == "answer" and world.is_timeout(index)):
            yield f"{kind} is lost ({to})", partial(SmallWorld.lose, index=index)
        if kind == "request":
            yield f"the arbiter request of {to} times out", partial(SmallWorld.time_out_request, index=index)
    if world.in_flight:
        yield "time passes while items are in flight", SmallWorld.advance_time


def _link_groups(world: SmallWorld) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the groups of links that are cut or restored together, each with a description."""
    on = list(world.states)
    for machine in on:
        yield f"the link from {machine} to its peer", (machine,)
        yield f"the link between {machine} and the arbiter", (f"{machine}!",)
    yield "the network between the nodes", tuple(on)
    for machine in on:
        yield f"all connectivity of {machine}", (*on, f"{machine}!")


def _toggle_action(links: tuple[str, ...]) -> Callable[[SmallWorld], None]:
    return lambda after: after.toggle(*links)
