"""Tests on a virtual cluster that every kind of configuration change refuses an address that is in use."""

import asyncio
import errno
import io
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

import pytest

from agent.cli.operate import config_edit
from agent.config.model import Address
from agent.protect.unprotect import boot
from agent.reconfig.addresses import survey, taken
from agent.reconfig.addresses.kept import address_unit
from recovery_kits.contract import Check, Kit
from recovery_kits.ip import IpKit
from recovery_kits.registry import kits
from recovery_kits.systemd import guard
from tests.support.messages import english
from tests.support.virtual_cluster import CommandResult, VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

VIP, MAC = "10.0.1.50", "02:00:00:00:00:21"
NODES = {"10.0.1.1": "a", "10.0.1.2": "b"}
BASE = cluster_toml("ab")
ANSWERED = english("mistake-vip-in-use", mac=MAC, address=VIP, device="eth0")


def ip_toml(hierarchy: str = "app", tag: str = "vip") -> str:
    head = "" if hierarchy == "app" else f'\n[hierarchy.{hierarchy}]\nnodes = ["a", "b"]\n'
    return (
        f'{head}\n[hierarchy.{hierarchy}.resource.{tag}]\nkit = "ip"\naddress = "{VIP}/32"\ndevice = "eth0"\n'
    )


class Site:
    """The link of the virtual hosts, their addresses and their units."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, home: Path) -> None:
        self.is_answered = False  # Whether a host outside the cluster has the address.
        self.is_broken = False
        self.probes = 0
        self.addresses = defaultdict[str, set[str]](set)  # By node.
        self._monkeypatch, self._home, self._node = monkeypatch, home, ""
        monkeypatch.setattr(taken, "is_ec2_instance", lambda: False)
        monkeypatch.setattr(taken, "survey_host", self._survey)
        monkeypatch.setattr(survey, "list_devices", lambda: {"eth0": self.addresses[self._node]})
        monkeypatch.setattr(survey, "_read_networks", lambda: {"eth0": [ip_interface("10.0.1.1/24")]})
        monkeypatch.setattr(survey, "find_holders", self._probe)
        monkeypatch.setitem(kits()._loaded, "ip", self._build_kit())

    def keep(self, node: str, name: str, *, units: tuple[str, ...] = ()) -> Path:
        """Keep the address as `kage unprotect` does, and return the link that enables its unit."""
        link = self._home / node / "multi-user.target.wants" / address_unit(name)
        link.parent.mkdir(parents=True)
        self._monkeypatch.setattr(guard, "UNITS", self._home / node)
        self._monkeypatch.setattr(boot.host, "systemctl", lambda *_: link.symlink_to(f"../{link.name}"))
        boot.keep_addresses(name, {f"{VIP}/32": "eth0"}, units, Path("cluster.toml"))
        self.addresses[node].add(VIP)
        return link

    def run(self, scenario: Callable[[VirtualCluster], Awaitable[None]], text: str = BASE) -> None:
        async def start_and_run(cluster: VirtualCluster) -> None:
            await cluster.start(text)
            await scenario(cluster)

        simulate(start_and_run, seed=1)

    async def apply(self, cluster: VirtualCluster, text: str, *options: str, on: str = "a") -> CommandResult:
        (self._home / "new.toml").write_text(text)
        return await cluster[on].kage("config", "apply", str(self._home / "new.toml"), *options)

    def _survey(self, queries: list[survey.AddressQuery], own_address: str) -> dict[str, survey.AddressUse]:
        self._node = NODES[own_address]
        self._monkeypatch.setattr(guard, "UNITS", self._home / self._node)
        return survey.survey_host(queries, own_address)

    def _probe(self, _device: str, addresses: Collection[Address]) -> dict[Address, str]:
        self.probes += 1
        if self.is_broken:
            raise OSError(errno.EPERM, "Operation not permitted")
        return dict.fromkeys(addresses, MAC) if self.is_answered or any(self.addresses.values()) else {}

    def _build_kit(self) -> type[Kit[Any]]:
        addresses = self.addresses

        class VirtualIpKit(Kit[Any]):
            kind, summary, Parameters, is_application = IpKit.kind, IpKit.summary, IpKit.Parameters, False
            touches, answers_on = IpKit.touches, IpKit.answers_on

            async def restore(self) -> None:
                addresses[self.tools.node].add(VIP)

            async def remove(self) -> None:
                addresses[self.tools.node].discard(VIP)

            async def quick_check(self) -> Check:
                return Check.ok() if addresses[self.tools.node] else Check.failed("absent")

        return VirtualIpKit


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Site:
    return Site(monkeypatch, tmp_path)


def has_vip(cluster: VirtualCluster) -> list[bool]:
    return [VIP in cluster[node].agent.config.text for node in "ab"]


def test_apply_and_rollback_refuse_an_answered_address_unless_forced_and_a_dry_run_warns(site: Site) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        site.is_answered = True
        dry_run = await site.apply(cluster, BASE + ip_toml(), "--dry-run")
        assert (dry_run.code, f"warning: vip: {ANSWERED}" in dry_run.stdout) == (0, True)
        refused = await site.apply(cluster, BASE + ip_toml(), "--json")
        (view,) = json.loads(refused.stdout)["taken_addresses"]
        assert (refused.code, view["tag"], view["address"], view["text"]) == (1, "vip", VIP, ANSWERED)
        assert has_vip(cluster) == [False, False]
        forced = await site.apply(cluster, BASE + ip_toml(), "--force", on="b")
        assert (forced.code, ANSWERED in forced.stderr, has_vip(cluster)) == (0, True, [True, True])
        await cluster.settle()
        assert (await site.apply(cluster, BASE)).code == 0
        assert ANSWERED in (await cluster["a"].kage("config", "rollback", "2")).stderr
        assert has_vip(cluster) == [False, False]
        assert (await cluster["a"].kage("config", "rollback", "2", "--force")).code == 0

    site.run(scenario)


def test_config_edit_refuses_before_its_question_unless_forced(
    site: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        site.is_answered = True
        refused = await cluster["a"].kage("config", "edit")
        assert (refused.code, ANSWERED in refused.stderr, has_vip(cluster)) == (1, True, [False, False])
        assert questions == ["Edit again?"]
        assert (await cluster["a"].kage("config", "edit", "--force")).code == 0
        assert has_vip(cluster) == [True, True]

    questions = list[str]()
    monkeypatch.setenv("VISUAL", "true")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("sys.stdin", type("Terminal", (io.StringIO,), {"isatty": lambda _: True})())
    monkeypatch.setattr(config_edit, "_run_editor", lambda _, path: path.write_text(BASE + ip_toml()) * 0)
    monkeypatch.setattr(config_edit, "_ask", lambda text, default: questions.append(text) or not default)
    site.run(scenario)


def test_edited_file_is_refused_but_a_starting_agent_tests_nothing(site: Site) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        site.is_answered = True
        cluster["a"].edit_config(BASE + ip_toml())
        await cluster.until(lambda: cluster["a"].notices("config-refused"))
        assert ANSWERED in (await cluster["a"].kage("config", "reload")).stderr
        dry_run = await cluster["a"].kage("config", "reload", "--dry-run")
        assert (dry_run.code, ANSWERED in dry_run.stdout, has_vip(cluster)) == (0, True, [False, False])
        site.probes = 0
        await cluster["a"].restart_agent()
        await asyncio.sleep(60)
        assert site.probes == 0

    site.run(scenario)


@pytest.mark.parametrize("is_peer_old", [False, True])
def test_file_that_reaches_the_nodes_in_turn_is_accepted(site: Site, is_peer_old: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster["a"].edit_config(BASE + ip_toml())
        await cluster.until(lambda: site.addresses["a"])
        await asyncio.sleep(3)
        if is_peer_old:
            del cluster["a"].agent.rpc._handlers[taken.ADDRESS_SURVEY.topic]
        cluster["b"].edit_config(BASE + ip_toml())
        await cluster.until(lambda: has_vip(cluster)[1], 10)
        assert not cluster["b"].notices("config-refused")

    site.run(scenario)


def test_configured_address_is_not_tested_in_a_move_or_under_another_name(site: Site) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        site.is_answered = True
        assert (await cluster["a"].kage("switchover", "app")).code == 0
        assert (await cluster["a"].kage("stop", "app", "--hierarchy")).code == 0
        for table in (ip_toml(tag="renamed"), ip_toml("other")):
            result = await site.apply(cluster, BASE + table)
            assert result.code == 0, result.stderr
        assert site.probes == 0

    site.run(scenario, BASE + ip_toml())


@pytest.mark.parametrize(
    ("hierarchy", "holder", "coordinator", "is_adopted"),
    [
        ("app", "a", "b", True),
        ("app", "b", "b", False),
        ("new", "a", "b", True),
        ("new", "b", "b", True),
        ("new", "b", "a", False),
    ],
)
def test_address_of_a_node_is_adopted_only_where_its_hierarchy_runs(
    site: Site, hierarchy: str, holder: str, coordinator: str, is_adopted: bool
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        site.addresses[holder].add(VIP)
        result = await site.apply(cluster, BASE + ip_toml(hierarchy), on=coordinator)
        assert (english("address-on-node", address=VIP, node=holder) in result.stderr) != is_adopted
        await asyncio.sleep(30)
        assert has_vip(cluster) == [is_adopted] * 2
        assert [node for node, held in site.addresses.items() if held] == [holder]

    site.run(scenario)


@pytest.mark.parametrize("platform", ["other", "aws"])
def test_kept_address_is_refused_to_another_application_until_it_is_freed(site: Site, platform: str) -> None:
    text = cluster_toml("ab", settings=f'platform = "{platform}"')
    link = site.keep("a", "shop", units=("shop.service",))

    async def scenario(cluster: VirtualCluster) -> None:
        for _ in ("the node has the address", "the unit would add it at the next boot"):
            refusal = (await site.apply(cluster, text + ip_toml(), on="b")).stderr
            assert english("address-kept", address=VIP, name="shop", node="a") in refusal
            site.addresses.clear()
        link.unlink()
        assert (await site.apply(cluster, text + ip_toml(), on="b")).code == 0

    site.run(scenario, text)


@pytest.mark.parametrize(("name", "has_unit"), [("shop", False), ("renamed", True)])
def test_kept_address_returns_to_its_own_application(site: Site, name: str, has_unit: bool) -> None:
    site.keep("b", "shop", units=("shop.service",))
    unit = f'[hierarchy.{name}.resource.unit]\nkit = "systemd"\nunit = "shop.service"\n' * has_unit

    async def scenario(cluster: VirtualCluster) -> None:
        validator = cluster["a"].services.reloader.validator

        async def check(text: str) -> taken.AddressVerdict:
            return await validator.addresses.check(await validator.read(text))

        assert await cluster["a"].call(check(BASE + ip_toml(name) + unit)) == taken.AddressVerdict()
        assert (await cluster["a"].call(check(BASE + ip_toml("other")))).taken

    site.run(scenario)


def test_address_kept_on_a_standby_is_refused_to_the_owner(site: Site) -> None:
    site.keep("b", "app")

    async def scenario(cluster: VirtualCluster) -> None:
        refusal = (await site.apply(cluster, BASE + ip_toml())).stderr
        assert english("address-on-node", address=VIP, node="b") in refusal

    site.run(scenario)


@pytest.mark.parametrize("evidence", ["record", "firmware"])
def test_no_probe_is_sent_in_a_vpc(site: Site, monkeypatch: pytest.MonkeyPatch, evidence: str) -> None:
    text = cluster_toml("ab", settings='platform = "aws"' * (evidence == "record"))
    monkeypatch.setattr(taken, "is_ec2_instance", lambda: evidence == "firmware")

    async def scenario(cluster: VirtualCluster) -> None:
        site.is_answered = True
        assert ((await site.apply(cluster, text + ip_toml())).code, site.probes) == (0, 0)

    site.run(scenario, text)


def test_failed_probe_only_warns(site: Site) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        site.is_broken = True
        result = await site.apply(cluster, BASE + ip_toml())
        warning = english("address-untested", address=VIP, device="eth0", why="Operation not permitted")
        assert (result.code, warning in result.stdout, has_vip(cluster)) == (0, True, [True, True])

    site.run(scenario)


def test_peer_without_the_survey_neither_blocks_nor_waives_the_test(site: Site) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        del cluster["b"].agent.rpc._handlers[taken.ADDRESS_SURVEY.topic]
        site.addresses["b"].add(VIP)
        assert ANSWERED in (await site.apply(cluster, BASE + ip_toml())).stderr
        site.addresses.clear()
        assert (await site.apply(cluster, BASE + ip_toml())).code == 0

    site.run(scenario)
