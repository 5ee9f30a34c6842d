"""The options of `kage init`."""

from collections.abc import Sequence
from dataclasses import dataclass

from agent.config.model import Address
from agent.guided.options import PlanOptions
from agent.provision.units import StartOptions


@dataclass(frozen=True, kw_only=True)
class InitOptions(PlanOptions, StartOptions):
    """The description of a new cluster, as the operator gave it."""

    name: str
    node: str | None  # The name of this node. None selects its host name.
    address: Address | None  # The address of this node. None selects the one that reaches the first peer.
    peers: Sequence[tuple[str, Address]]  # A name is "" if the operator has not chosen one.
    witnesses: Sequence[tuple[str, Address]]
    second_path: Sequence[Address]  # The addresses of this node, the peers and the witnesses, in this order.
    vip: Address | None
    port: int
    preset: str | None  # A key of `PRESETS`.
    watchdog: bool
    notify: Sequence[str]  # Email addresses.
