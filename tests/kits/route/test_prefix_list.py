"""Tests of routes to a managed prefix list, with a scripted EC2 that reports no instances (see
scripted.py).
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.core.enums import Health
from recovery_kits.contract import Site
from recovery_kits.route import RouteKit, RouteParameters
from recovery_kits.route.tables import PrefixListId
from tests.kits.route.scripted import INTERFACE, OTHER_INTERFACE, TABLES, ScriptedAws, scripted_kit

LIST = PrefixListId("pl-0123456789abcdef0")
ROUTE = ("DestinationPrefixListId", LIST)


@pytest.fixture
def aws() -> ScriptedAws:
    return ScriptedAws(LIST)


def kit(aws: ScriptedAws, tmp_path: Path, **changes: Any) -> RouteKit:
    tables = () if "route_tables_by" in changes else TABLES
    given: dict[str, Any] = {"destination": LIST, "route_tables": tables, "interface": INTERFACE}
    return scripted_kit(aws, RouteParameters(**(given | changes)), Site(state_dir=tmp_path))


def test_restore_routes_prefix_list_when_ec2_reports_no_instance(aws: ScriptedAws, tmp_path: Path) -> None:
    route = kit(aws, tmp_path)
    for _ in range(2):
        asyncio.run(route.restore())
        assert [aws.routes[table] for table in TABLES] == [{ROUTE: INTERFACE}] * 2
        assert asyncio.run(route.quick_check()).health is Health.OK


def test_check_detects_redirected_prefix_list_route(aws: ScriptedAws, tmp_path: Path) -> None:
    route = kit(aws, tmp_path)
    asyncio.run(route.restore())
    aws.routes[TABLES[0]][ROUTE] = OTHER_INTERFACE
    check = asyncio.run(route.quick_check())
    assert (check.health, check.say_again) == (Health.UNKNOWN, True)  # The read may be stale.
    assert f"{TABLES[0]} points at {OTHER_INTERFACE}" in check.why


def test_tables_are_discovered_by_prefix_list_route(aws: ScriptedAws, tmp_path: Path) -> None:
    aws.routes[TABLES[1]][ROUTE] = OTHER_INTERFACE
    asyncio.run(kit(aws, tmp_path, route_tables_by="vip").restore())
    assert [aws.routes[table] for table in TABLES] == [{}, {ROUTE: INTERFACE}]


def test_validate_reports_missing_prefix_list(aws: ScriptedAws, tmp_path: Path) -> None:
    assert asyncio.run(kit(aws, tmp_path).validate()) == []
    (finding,) = asyncio.run(kit(aws, tmp_path, destination=PrefixListId("pl-00000000")).validate())
    assert finding.problem == "prefix list pl-00000000 does not exist in this region"
    assert "describe-managed-prefix-lists" in finding.remedy


@pytest.mark.parametrize("text", ["pl-", "pl-xyz", "PL-01234567", "10.0.0.0/8", "pl-01234567\n"])
def test_malformed_prefix_list_id_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        PrefixListId(text)
