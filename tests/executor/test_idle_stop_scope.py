"""Tests which hierarchies may kill an idle unit, because a kill beside storage could lose writes."""

from types import SimpleNamespace

import pytest

from agent.executor.overtime import ignores_timers


def configure(kit, unit="", with_0_7_defaults=("app",)):
    """Return a configuration whose hierarchy has a service, and a further resource of `kit`."""
    setups = {
        "cache": SimpleNamespace(kit="systemd", parameters={"a": SimpleNamespace(unit="cache.service")}),
        "other": SimpleNamespace(kit=kit, parameters={"a": SimpleNamespace(unit=unit)}),
    }
    spec = SimpleNamespace(name="app", resources=[SimpleNamespace(tag=tag) for tag in setups])
    cluster = SimpleNamespace(hierarchies=[spec])
    return SimpleNamespace(cluster=cluster, resources=setups, with_0_7_defaults=with_0_7_defaults)


@pytest.mark.parametrize("kit", ["mirror", "filesystem", "ebs", "lvm", "generic", "ocf"])
def test_resource_that_may_provide_storage_keeps_the_wait(kit):
    assert not ignores_timers(configure(kit), "app")


def test_mount_unit_and_older_defaults_keep_the_wait():
    assert not ignores_timers(configure("systemd", "srv-data.mount"), "app")
    assert not ignores_timers(configure("ip", with_0_7_defaults=()), "app")


@pytest.mark.parametrize(("kit", "unit"), [("ip", ""), ("route", ""), ("systemd", "web.service")])
def test_addresses_and_other_services_do_not(kit, unit):
    assert ignores_timers(configure(kit, unit), "app")
