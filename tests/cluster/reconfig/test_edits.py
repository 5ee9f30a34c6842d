"""Tests typical manual edits of a running cluster's configuration file, each followed by agent restarts.

Clients must be served throughout, and no resource of the service may start or stop, because an invalid edit
is rejected first. `KAGE_EDITS=all` combines every edit with every restart order. By default, the edits that
one agent can validate without its peer are omitted; tests/reconfig/test_edits.py covers them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle

import pytest

from tests.cluster.cluster import RESOURCE, STANDSTILL_S, WITHIN_S, Cluster, now_ms
from tests.cluster.conftest import Kept
from tests.machines.client import Client
from tests.machines.lab import HIERARCHY, NODES
from tests.machines.reference import answered
from tests.support.edits import Edit, added, both, copied, put, within, without, without_all
from tests.support.logs import LOGS

pytestmark = [pytest.mark.exhaustive, pytest.mark.cluster]

ONE, OTHER = NODES
# Each restart order is a sequence of groups. The agents in one group restart together.
RESTARTS = (((ONE,),), ((OTHER,),), ((ONE,), (OTHER,)), ((OTHER,), (ONE,)), (NODES,))
OURS = f"hierarchy.{HIERARCHY}"
NEW = f'\n[{RESOURCE}.new]\nkit = "generic"\nid = "new"\ndepends_on = ["ip-vip"]\n'


@dataclass(frozen=True)
class Mistake:
    """An invalid edit, and a substring of the expected reason for its rejection."""

    edit: Edit
    why: str
    nodes: tuple[str, ...] = NODES  # The nodes whose file is edited.
    refused_by: tuple[str, ...] = NODES  # A standby cannot detect every error that the owner can.
    # False if the file cannot be parsed, because `tests.support.reset_guard` then refuses to start an agent.
    met_at_starts: bool = True


def in_(tag: str, *pairs: str) -> Edit:
    """Return an edit that replaces texts in the table of the resource `tag`."""
    return within(f"{RESOURCE}.{tag}", put(*pairs))


MISTAKES = {
    "hierarchy renamed": Mistake(put(f"hierarchy.{HIERARCHY}", "hierarchy.office"), "calls it office"),
    "renamed on one node": Mistake(
        put(f"hierarchy.{HIERARCHY}", "hierarchy.office"), "calls it office", (OTHER,)
    ),
    "resource renamed": Mistake(put("cyde_5_0", "cyde_5_1"), "calls it cyde_5_1"),
    "hierarchy copied": Mistake(copied(OURS, put(HIERARCHY, "copy")), "belongs to"),
    "hierarchy deleted": Mistake(without_all(OURS), "doesn't have it"),
    "resource deleted": Mistake(
        both(without(f"{RESOURCE}.route-vip"), put('"route-vip"', '"cyss_cbgrn"')), "doesn't have it"
    ),
    "node left out": Mistake(put(f'"{ONE}", "{OTHER}"', f'"{OTHER}"'), "may not run it any more"),
    "start script mistyped": Mistake(in_("cyde_5_0", 'restore = "/mnt', 'restore = "/mtn'), "cyde_5_0"),
    "check that always fails": Mistake(
        in_("cyss_cbgrn", 'quick_check = "/mnt/disk/etc/script.sh', 'quick_check = "/bin/false'),
        "/bin/false",
        refused_by=(ONE,),
    ),
    "another mount point": Mistake(in_("fs-dir1", "/mnt/DIR1", "/mnt/DIR2"), "would have to stop"),
    "a node's own address": Mistake(in_("ip-vip", "10.1.0.10/32", "10.0.3.4/32"), "belongs to one node"),
    "another address": Mistake(in_("ip-vip", "10.1.0.10/32", "10.1.0.100/32"), "taken out of service"),
    "new resource, script mistyped": Mistake(
        added(f'{NEW}restore = "/opt/strat"\nremove = "/opt/stop"\n'), "/opt/strat", refused_by=(ONE,)
    ),
    "bracket forgotten": Mistake(
        put(f'"{ONE}", "{OTHER}"]', f'"{ONE}", "{OTHER}"'), "cluster.toml:", met_at_starts=False
    ),
    "emptied": Mistake(lambda _: "", "cluster", met_at_starts=False),
    "silence mistyped": Mistake(put('dead_after = "2s"', 'dead_after = "20s"'), "cluster.dead_after changed"),
    "arbiter's table mistyped": Mistake(put('"kagemusha"', '"kagemusa"'), "[arbiter] changed"),
    "key file mistyped": Mistake(put("cluster.key", "cluser.key"), "cluser.key"),
    "address on a comm path mistyped": Mistake(put("10.0.14.4", "10.0.14.5"), "10.0.14.4", (OTHER,)),
}
TAKEN: dict[str, Edit] = {
    "comment and DOS line ends": lambda text: "# ours\r\n" + text.replace("\n", "\r\n"),
    "priorities swapped": put(f'"{ONE}", "{OTHER}"', f'"{OTHER}", "{ONE}"'),
    "other check interval": in_("cyde_5_0", '"500ms"', '"0.6s"'),
    "new resource": added(f'{NEW}restore = "/bin/true"\nremove = "/bin/true"\nquick_check = "/bin/true"\n'),
}
ONE_AGENTS = {  # Edits that one agent can validate without its peer.
    *("resource renamed", "resource deleted", "hierarchy deleted", "node left out", "silence mistyped"),
    *("start script mistyped", "bracket forgotten", "emptied"),
    *("comment and DOS line ends", "other check interval"),
}


class Service:
    """A running cluster with a client, and helpers that edit its configuration and check the effects."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._text = cluster, cluster.api(ONE).config().text
        self._client: Client = cluster.start_client()
        cluster.wait_served(self._client)
        self._mark, self._before = now_ms(), cluster.touched()

    def edit(self, edit: Edit, *nodes: str) -> str:
        """Write the edited configuration to the files of `nodes`, and return the new text."""
        text = edit(self._text)
        self._cluster.write_config(text, *nodes)
        return text

    def restart(self, groups: tuple[tuple[str, ...], ...]) -> None:
        """Restart each group of agents in turn, and wait until they have adopted the running service."""
        for group in groups:
            self._cluster.restart(*group)
            self._cluster.wait_connected()
            self._cluster.wait_in_service(ONE)

    def wait_refused(self, why: str, *nodes: str) -> None:
        """Wait until each of `nodes` reports that it rejected its file for the given reason."""
        for node in nodes:
            self._cluster.wait_until(lambda node=node: why in self._refused(node), WITHIN_S, f"{node}: {why}")

    def wait_difference_told(self) -> None:
        """Wait until both nodes warn that their configurations differ, and point to the rejection."""
        for node, words in ((ONE, "this node refused it"), (OTHER, f"if {ONE} refused this one")):
            self._cluster.wait_until(
                lambda node=node, words=words: any(
                    words in each for each in self._cluster.status(node).warnings
                ),
                WITHIN_S,
                f"{node}: {words}",
            )

    def wait_in_force(self, text: str, *nodes: str) -> None:
        """Wait until `text` is active on `nodes`, no rejection remains, and the hierarchy is in service."""
        for node in nodes:
            self._cluster.wait_until(
                lambda node=node: self._cluster.api(node).config().text == text and self._refused(node) == "",
                WITHIN_S,
                f"{node} takes it up",
            )
        self._cluster.wait_in_service(ONE)

    def take_back(self) -> None:
        """Restore the original file and reload it. Restart any agent that rejects the reload."""
        self._cluster.write_config(self._text)
        for node in NODES:
            if not self._cluster.api(node).reload_config().accepted:
                self.restart(((node,),))
        self.wait_in_force(self._text, *NODES)

    @property
    def is_as_before(self) -> bool:
        """Return whether the last edit was reverted and the hierarchy is still in service on the first
        node.
        """
        settled = answered(lambda: not any(map(self._refused, NODES)))
        return self._cluster.in_service(ONE) and bool(settled())

    def served_throughout(self) -> bool:
        """Return whether the client had no outage since the last call, and assert that no resource
        changed.
        """
        self._cluster.wait_served(self._client)
        mark, self._mark = self._mark, now_ms()
        before, self._before = self._before, self._cluster.touched()
        assert self._before == before
        assert self._cluster.in_service(ONE)
        assert self._cluster.actions(mark) == []
        return self._client.outage_s(mark / 1_000, self._mark / 1_000) < STANDSTILL_S

    def close(self) -> None:
        """Stop the client."""
        self._client.stop()

    def _refused(self, node: str) -> str:
        refused = self._cluster.status(node).config_refused
        return refused.why if refused is not None else ""


@pytest.fixture(scope="module")
def services() -> Iterator[list[Service]]:
    """Provide a list that caches the `Service` that all tests of this module share."""
    made = list[Service]()
    yield made
    for each in made:
        each.close()


@pytest.fixture
def service(services: list[Service], kept: Kept, request: pytest.FixtureRequest) -> Service:
    """Provide the shared `Service`, or a new one if a failed test did not revert its edit."""
    request.node.stash[LOGS] = kept.log_tails
    if services and not services[0].is_as_before:
        services.pop().close()
    if not services:
        services.append(Service(kept.take({})))
    return services[0]


def _met_by_restarts(*names: str) -> list[object]:
    """Return test parameters that pair each edit with one restart order, or with all if KAGE_EDITS=all."""
    every, ways = os.environ.get("KAGE_EDITS") == "all", cycle(RESTARTS)
    return [
        pytest.param(name, way, id=f"{name}; {', '.join('+'.join(group) for group in way)}")
        for name in names
        if every or name not in ONE_AGENTS
        for way in (RESTARTS if every else (next(ways),))
    ]


@pytest.mark.parametrize(("name", "restarts"), _met_by_restarts(*MISTAKES))
def test_invalid_edit_is_rejected_without_client_outage(
    service: Service, name: str, restarts: tuple[tuple[str, ...], ...]
) -> None:
    mistake = MISTAKES[name]
    service.edit(mistake.edit, *mistake.nodes)
    if mistake.met_at_starts:
        service.restart(restarts)
    refusing = [node for node in mistake.nodes if node in mistake.refused_by]
    service.wait_refused(mistake.why, *refusing)
    if len(refusing) < len(mistake.nodes):
        service.wait_difference_told()
    service.take_back()
    assert service.served_throughout()


@pytest.mark.parametrize(("name", "restarts"), _met_by_restarts(*TAKEN))
def test_non_disruptive_edit_is_activated_without_client_outage(
    service: Service, name: str, restarts: tuple[tuple[str, ...], ...]
) -> None:
    text = service.edit(TAKEN[name], *NODES)
    service.restart(restarts)
    service.wait_in_force(text, *NODES)
    service.take_back()
    assert service.served_throughout()
