"""Tests typical manual edits of a running cluster's configuration file, each followed by agent restarts.

Clients must be served throughout, and no resource of the service may start or stop, because an invalid edit
is rejected first. The soak combines every edit with every restart order. The edits that one agent can
validate without its peer are long tests, because tests/reconfig/test_edits.py covers them in CI.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle

import pytest

from tests.cluster.cluster import MAX_OUTAGE_S, RESOURCE, TIMEOUT_S, Cluster, now_ms
from tests.cluster.conftest import ClusterCache
from tests.machines.client import Client
from tests.machines.lab import HIERARCHY, NODES
from tests.machines.reference import false_on_api_error
from tests.support.edits import (
    Edit,
    append_text,
    chain_edits,
    copy_table,
    delete_table,
    delete_table_tree,
    in_table,
    replace_text,
)
from tests.support.logs import LOGS

pytestmark = pytest.mark.cluster

ONE, OTHER = NODES
NEVER_STOPS = "saving the file never stops a resource"
# Each restart order is a sequence of groups. The agents in one group restart together.
RESTARTS = (((ONE,),), ((OTHER,),), ((ONE,), (OTHER,)), ((OTHER,), (ONE,)), (NODES,))
HIERARCHY_TABLE = f"hierarchy.{HIERARCHY}"
NEW = f'\n[{RESOURCE}.new]\nkit = "generic"\nid = "new"\ndepends_on = ["route-vip"]\n'


@dataclass(frozen=True)
class Mistake:
    """An invalid edit, and a substring of the expected reason for its rejection."""

    edit: Edit
    reason: str
    nodes: tuple[str, ...] = NODES  # The nodes whose file is edited.
    refused_by: tuple[str, ...] = NODES  # A standby cannot detect every error that the owner can.
    # False if the file cannot be parsed, because `tests.support.reset_guard` then refuses to start an agent.
    restart_agents: bool = True


def in_resource(tag: str, *pairs: str) -> Edit:
    """Return an edit that replaces texts in the table of the resource `tag`."""
    return in_table(f"{RESOURCE}.{tag}", replace_text(*pairs))


MISTAKES = {
    "hierarchy renamed": Mistake(
        replace_text(f"hierarchy.{HIERARCHY}", "hierarchy.office"), "renames the hierarchy to office"
    ),
    "renamed on one node": Mistake(
        replace_text(f"hierarchy.{HIERARCHY}", "hierarchy.office"),
        "renames the hierarchy to office",
        (OTHER,),
    ),
    "resource renamed": Mistake(replace_text("cyde_5_0", "cyde_5_1"), "renames the resource to cyde_5_1"),
    "hierarchy copied": Mistake(
        copy_table(HIERARCHY_TABLE, replace_text(HIERARCHY, "copy")), "is already managed by"
    ),
    "hierarchy deleted": Mistake(
        delete_table_tree(HIERARCHY_TABLE), "the new configuration deletes the hierarchy"
    ),
    "resource deleted": Mistake(
        chain_edits(delete_table(f"{RESOURCE}.ip-vip"), replace_text('"ip-vip"', '"cyss_cbgrn"')),
        "deleting the resource would also stop",
    ),
    "node left out": Mistake(
        replace_text(f'"{ONE}", "{OTHER}"', f'"{OTHER}"'), f"does not allow {ONE} to run the hierarchy"
    ),
    "start script mistyped": Mistake(
        in_resource("cyde_5_0", 'restore = "/mnt', 'restore = "/mtn'), "cyde_5_0"
    ),
    "check that always fails": Mistake(
        in_resource("cyss_cbgrn", 'quick_check = "/mnt/disk/etc/script.sh', 'quick_check = "/bin/false'),
        "/bin/false",
        refused_by=(ONE,),
    ),
    "another mount point": Mistake(in_resource("fs-dir1", "/mnt/DIR1", "/mnt/DIR2"), "would also stop"),
    "a node's own address": Mistake(
        in_resource("ip-vip", "10.1.0.10/32", "10.0.3.4/32"), "is the fixed address of a node"
    ),
    "another address": Mistake(
        in_resource("route-vip", "10.1.0.10/32", "10.1.0.100/32"), "would take route-vip out of service"
    ),
    "new resource, script mistyped": Mistake(
        append_text(f'{NEW}restore = "/opt/strat"\nremove = "/opt/stop"\n'), "/opt/strat", refused_by=(ONE,)
    ),
    "bracket forgotten": Mistake(
        replace_text(f'"{ONE}", "{OTHER}"]', f'"{ONE}", "{OTHER}"'), "cluster.toml:", restart_agents=False
    ),
    "emptied": Mistake(lambda _: "", "cluster", restart_agents=False),
    "silence mistyped": Mistake(
        replace_text('dead_after = "2s"', 'dead_after = "20s"'), "cluster.dead_after changed"
    ),
    "arbiter's table mistyped": Mistake(replace_text('"kagemusha"', '"kagemusa"'), "[arbiter] changed"),
    "key file mistyped": Mistake(replace_text("cluster.key", "cluser.key"), "cluser.key"),
    "address on a comm path mistyped": Mistake(replace_text("10.0.14.4", "10.0.14.5"), "10.0.14.4", (OTHER,)),
}
VALID_EDITS: dict[str, Edit] = {
    "comment and DOS line ends": lambda text: "# ours\r\n" + text.replace("\n", "\r\n"),
    "priorities swapped": replace_text(f'"{ONE}", "{OTHER}"', f'"{OTHER}", "{ONE}"'),
    "other check interval": in_resource("cyde_5_0", '"500ms"', '"0.6s"'),
    "new resource": append_text(
        f'{NEW}restore = "/bin/true"\nremove = "/bin/true"\nquick_check = "/bin/true"\n'
    ),
}
LOCALLY_VALIDATED = {  # Edits that one agent can validate without its peer.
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
        self._mark, self._before = now_ms(), cluster.mutations()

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

    def wait_rejected(self, reason: str, *nodes: str) -> None:
        """Wait until each of `nodes` reports that it rejected its file for the given reason."""
        for node in nodes:
            # While a restarted owner is probing, the standby does not know yet which dependents are running.
            reasons = (reason, NEVER_STOPS) if node != ONE and "would also stop" in reason else (reason,)
            self._cluster.wait_until(
                lambda node=node, reasons=reasons: any(
                    text in self._rejection_reason(node) for text in reasons
                ),
                TIMEOUT_S,
                f"{node}: {reason}",
            )

    def wait_drift_reported(self) -> None:
        """Wait until both nodes warn that their configurations differ, and point to the rejection."""
        for node, words in (
            (ONE, f"{ONE} rejected that configuration"),
            (OTHER, f"on {ONE} to see whether it rejected"),
        ):
            self._cluster.wait_until(
                lambda node=node, words=words: any(
                    words in each for each in self._cluster.status(node).warnings
                ),
                TIMEOUT_S,
                f"{node}: {words}",
            )

    def wait_active(self, text: str, *nodes: str) -> None:
        """Wait until `text` is active on `nodes`, no rejection remains, and the hierarchy is in service."""
        for node in nodes:
            self._cluster.wait_until(
                lambda node=node: (
                    self._cluster.api(node).config().text == text and self._rejection_reason(node) == ""
                ),
                TIMEOUT_S,
                f"{node} takes it up",
            )
        self._cluster.wait_in_service(ONE)

    def revert(self) -> None:
        """Restore the original file and reload it. Restart any agent that rejects the reload."""
        self._cluster.write_config(self._text)
        for node in NODES:
            if not self._cluster.api(node).reload_config().accepted:
                self.restart(((node,),))
        self.wait_active(self._text, *NODES)

    @property
    def is_reverted(self) -> bool:
        """Return whether the last edit was reverted and the hierarchy is still in service on the first
        node.
        """
        settled = false_on_api_error(lambda: not any(map(self._rejection_reason, NODES)))
        return self._cluster.in_service(ONE) and bool(settled())

    def served_throughout(self) -> bool:
        """Return whether the client had no outage since the last call, and assert that no resource
        changed.
        """
        self._cluster.wait_served(self._client)
        mark, self._mark = self._mark, now_ms()
        before, self._before = self._before, self._cluster.mutations()
        assert self._before == before
        assert self._cluster.in_service(ONE)
        assert self._cluster.actions(mark) == []
        return self._client.outage_s(mark / 1_000, self._mark / 1_000) < MAX_OUTAGE_S

    def close(self) -> None:
        """Stop the client."""
        self._client.stop()

    def _rejection_reason(self, node: str) -> str:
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
def service(services: list[Service], kept: ClusterCache, request: pytest.FixtureRequest) -> Service:
    """Provide the shared `Service`, or a new one if a failed test did not revert its edit."""
    request.node.stash[LOGS] = kept.log_tails
    if services and not services[0].is_reverted:
        services.pop().close()
    if not services:
        services.append(Service(kept.get_running({})))
    return services[0]


def _with_restart_orders(*names: str) -> list[object]:
    """Return test parameters that pair each edit with one restart order, and with the others in the soak."""
    usual_ways, long_ways = cycle(RESTARTS), cycle(RESTARTS)
    parameters = []
    for name in names:
        is_long = name in LOCALLY_VALIDATED
        marks = {next(long_ways): pytest.mark.long} if is_long else {next(usual_ways): ()}
        for way in RESTARTS:
            label = f"{name}; {', '.join('+'.join(group) for group in way)}"
            parameters.append(pytest.param(name, way, id=label, marks=marks.get(way, pytest.mark.soak)))
    return parameters


@pytest.mark.parametrize(("name", "restarts"), _with_restart_orders(*MISTAKES))
def test_invalid_edit_is_rejected_without_client_outage(
    service: Service, name: str, restarts: tuple[tuple[str, ...], ...]
) -> None:
    mistake = MISTAKES[name]
    service.edit(mistake.edit, *mistake.nodes)
    if mistake.restart_agents:
        service.restart(restarts)
    refusing = [node for node in mistake.nodes if node in mistake.refused_by]
    service.wait_rejected(mistake.reason, *refusing)
    if len(refusing) < len(mistake.nodes):
        service.wait_drift_reported()
    service.revert()
    assert service.served_throughout()


@pytest.mark.parametrize(("name", "restarts"), _with_restart_orders(*VALID_EDITS))
def test_non_disruptive_edit_is_activated_without_client_outage(
    service: Service, name: str, restarts: tuple[tuple[str, ...], ...]
) -> None:
    text = service.edit(VALID_EDITS[name], *NODES)
    service.restart(restarts)
    service.wait_active(text, *NODES)
    service.revert()
    assert service.served_throughout()
