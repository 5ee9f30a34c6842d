"""Tests of the `health-check` table of a resource."""

from pathlib import Path

import pytest

from agent.config.diff import plan
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.config.resolve.workers import config_for_node
from agent.config.schema.health_check import KEY
from agent.core.ids import NodeId, Tag
from agent.core.locations import InService
from recovery_kits.registry import kits
from tests.support.in_process_agent import CONFIG, ME, NAME

BASE = CONFIG.format(home="/etc", grace="0s", port=7400, dead_after="2s")
VIP = '[hierarchy.app.resource.vip]\nkit = "ip"\naddress = "10.1.0.10/32"\ndevice = "eth0"\n'
CHECKS_VIP = 'health-check.address = "10.1.0.10"\n'
TRACK = '[hierarchy.app.resource.primary]\nkit = "track"\n'
POOL = '[pool.shop]\nnodes = ["w"]\nmin = 1\n[pool.shop.resource.app]\n'
WITH_WORKER = (
    BASE.replace("[cluster]", '[cluster]\nworkers = ["w"]')
    .replace("priority = 1", 'priority = 1\nw = "127.92.1.3"')
    .replace("priority = 2", 'priority = 2\nw = "127.92.2.3"')
)


def load(text: str) -> Config:
    return parse(text, Path("cluster.toml"), kits())


def test_key_cannot_be_name_of_kit_parameter() -> None:
    assert not KEY.isidentifier()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("health_check.port = 1", 'did you mean "health-check"'),
        ('health-check = "http"', "expected a table"),
        ('health-check.check_path = "/"', "health-check.check_path: unknown key"),
        ('health-check.check = "tcp"', "health-check.port: required key is missing"),
        ('health-check.check = "command"', "health-check.command: required key is missing"),
        ('health-check = { check = "tcp", port = 1, path = "/" }', 'requires check = "http"'),
        ('health-check = { command = ["/bin/true"], port = 1 }', "health-check.port: this setting requires"),
        ('health-check.command = ["true"]', "must be an absolute path"),
        ('health-check.path = "/a b"', "percent-encoded"),
        ('health-check.tls_name = "shop"', "requires tls_authority"),
        ('health-check.host = "a..b"', "expected a host name"),
        ("health-check.fall = 0", "from 1 to 1000"),
        ("node.a.health-check.port = 1", "has no health-check table"),
        ("health-check = {}\nnode.a.health-check.port = 0", "node.a.health-check.port: expected"),
        (f'{CHECKS_VIP}{VIP}depends_on = ["db"]', 'before the resource "vip" has added 10.1.0.10'),
        (f'{VIP}{TRACK}depends_on = ["vip"]\n{CHECKS_VIP}', 'before the resource "vip" has added'),
        (TRACK, "the track kit needs a health check"),
        (f"{TRACK}health-check = {{}}\nfailover = false", "always moves its hierarchy"),
        (f'{POOL}kit = "track"\nhealth-check = {{}}', "a pool cannot use it"),
        (f'{TRACK}health-check.start_timeout = "1s"\n', "does not wait for its health check"),
    ],
)
def test_invalid_health_check_is_rejected(text: str, error: str) -> None:
    with pytest.raises(ConfigError) as raised:
        load(WITH_WORKER + text)
    assert error in str(raised.value)


@pytest.mark.parametrize("text", [f'depends_on = ["vip"]\n{CHECKS_VIP}{VIP}', VIP + CHECKS_VIP])
def test_virtual_address_may_be_checked_once_it_is_added(text: str) -> None:
    assert any(setup.health_checks for setup in load(BASE + text).resources.values())


def test_pool_instance_has_health_check_on_its_worker() -> None:
    resource = 'kit = "generic"\nid = "app"\nrestore = "/bin/true"\nremove = "/bin/true"\n'
    config = config_for_node(NodeId("w"), load(f"{WITH_WORKER}{POOL}{resource}health-check.port = 8080\n"))
    assert config.resources[Tag("app")].health_checks[NodeId("w")].target == "http://127.0.0.1:8080/"
    assert config.cluster.hierarchies[0].resources[0].check_interval_ms > 0


def test_standbys_do_not_probe_resource_that_has_only_health_check() -> None:
    text = BASE.replace('quick_check = "/bin/true"', "health-check.port = 1")
    (resource,) = load(text).cluster.hierarchies[0].resources
    assert (resource.check_interval_ms > 0, resource.probe_interval_ms) == (True, 0)


def test_changed_health_check_does_not_restart_resource() -> None:
    change = plan(load(BASE), load(BASE + "health-check.port = 1\n"), {NAME: InService(ME, [Tag("db")])})
    assert (change.retuned, change.retiring, change.refusals) == (("db",), (), ())
