"""Tests of the names that say what a resource is."""

from types import SimpleNamespace

import pytest

from agent.server.views.resource_labels import label_resource


@pytest.mark.parametrize(
    ("tag", "kit", "unit", "label"),
    [
        ("zabbix-server", "postgresql", "postgresql@15-main.service", "PostgreSQL (zabbix-server)"),
        ("postgresql", "postgresql", "", "PostgreSQL"),
        ("shop-mysql", "mysql", "", "shop-mysql"),
        ("zabbix-server-service", "systemd", "zabbix-server.service", "zabbix-server.service"),
        ("nginx", "systemd", "nginx.service", "nginx.service"),
        ("web", "systemd", "nginx.service", "nginx.service (web)"),
        ("web", "systemd", "", "web"),
        ("shop-mirror", "mirror", "", "shop-mirror"),
        ("data", "filesystem", "", "filesystem (data)"),
        ("vip", "ip", "", "IP (vip)"),
        ("app", "generic", "", "app"),
        ("erp", "oracle", "", "oracle (erp)"),
    ],
)
def test_label_says_what_the_resource_is_once(tag: str, kit: str, unit: str, label: str) -> None:
    assert label_resource(tag, kit, SimpleNamespace(unit=unit)) == label
