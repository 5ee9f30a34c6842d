"""Tests how `kage protect` interprets its arguments, and the TOML that it renders from them."""

import random
import tomllib

import pytest

from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.inspection.engines import find_engine

NODES = ("db-01", "db-02")


@pytest.mark.parametrize(
    ("url", "keys"),
    [
        ("http://:8000/", {"check": "http", "port": 8000, "path": "/"}),
        ("https://localhost/up?all=1", {"check": "https", "port": 443, "path": "/up?all=1"}),
        ("tcp://[::1]:6379", {"check": "tcp", "address": "::1", "port": 6379}),
    ],
)
def test_check_url_becomes_a_health_check(url: str, keys: dict[str, object]) -> None:
    assert tables.parse_check(url) == keys


@pytest.mark.parametrize(
    "url",
    [
        "8000",
        "ftp://:21",
        "tcp://",
        "tcp://:1/x",
        "http://:0/",
        "http://:x/",
        "http://10.0.3.4/",
        "http://a@:1",
    ],
)
def test_invalid_check_url_is_a_usage_error(url: str) -> None:
    with pytest.raises(StepError) as caught:
        tables.parse_check(url)
    assert (caught.value.code, url in caught.value.text) == (2, True)


def test_random_check_url_is_rejected_or_survives_rendering() -> None:
    chance, accepted = random.Random(53), 0
    pieces = (":", "80", "/", "/", '"', "\\", "[", "]", "::1", "é", "\x7f", "?", "#", " ")
    for _ in range(2_000):
        url = chance.choice(("http://", "http://:8/", "tcp://", "")) + "".join(chance.choices(pieces, k=3))
        try:
            check = tables.parse_check(url)
        except StepError:
            continue
        document = tomllib.loads(tables.resource_table("a", "b", "", {"health-check": check}))
        assert document["hierarchy"]["a"]["resource"]["b"]["health-check"] == check
        accepted += 1
    assert accepted > 100


def test_mirror_names_one_disk_for_all_nodes_or_one_for_each() -> None:
    assert tables.parse_disks("/dev/b", NODES) == {"db-01": "/dev/b", "db-02": "/dev/b"}
    assert tables.parse_disks("db-02=/dev/c,db-01=/dev/b", NODES) == {"db-01": "/dev/b", "db-02": "/dev/c"}
    for argument in ("vdb", "/dev/b,/dev/c", "db-01=/dev/b", "db-01=/dev/b,db-01=/dev/c", "db-01=b,db-02=c"):
        with pytest.raises(StepError, match="one disk for each node"):
            tables.parse_disks(argument, NODES)


@pytest.mark.parametrize(
    ("service", "kit"),
    [
        ("postgresql", "postgresql"),
        ("postgresql@15-main.service", "postgresql"),
        ("postgresql-16", "postgresql"),
        ("mariadb.service", "mariadb"),
        ("mysqld", "mysql"),
        ("postgresql-exporter.service", None),
    ],
)
def test_database_units_are_not_protected_as_plain_units(service: str, kit: str | None) -> None:
    engine = find_engine(service)
    assert (engine and engine.kit) == kit


@pytest.mark.parametrize(
    ("length", "has_mirror", "expected"), [(55, False, 55), (56, False, 31), (31, True, 31), (32, True, 31)]
)
def test_default_name_is_shortened_only_if_it_would_be_invalid(length, has_mirror, expected):
    stems = {"a" * (length - 1) + last for last in "12"}
    names = {tables.default_name(f"{stem}.service", has_mirror=has_mirror) for stem in stems}
    assert [len(name) for name in names] == [expected, expected]
    assert (names == stems) == (length == expected)
