"""Tests of the `route53` kit when Route 53 is healthy."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from agent.config.errors import BadParameter
from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from recovery_kits.route53 import Route53Kit, Route53Parameters
from recovery_kits.route53.parameters import HOSTNAME
from recovery_kits.route53.records import RecordSnapshot, parse_records
from tests.kits.fakes import ScriptedRunner
from tests.kits.route53.harness import NAME, OWNER, Node, Zone, owner

pytestmark = pytest.mark.slow

LIST, CHANGE, GET_CHANGE = "ListResourceRecordSets", "ChangeResourceRecordSets", "GetChange"


def test_restore_points_record_at_node_and_increments_serial(db_01: Node, zone: Zone) -> None:
    """Each restore increments the serial, which invalidates every change that is based on an older read."""
    for serial in (1, 2):
        db_01.restore()
        assert zone.record() == ["10.0.3.4"]
        assert zone.record(OWNER, "TXT") == [owner("db-01", serial)]
        assert db_01.check().health is Health.OK


def test_takeover_updates_record_and_owner_in_one_change(db_01: Node, db_02: Node, zone: Zone) -> None:
    db_01.restore()
    zone.server.clear_calls_and_faults()
    db_02.restore()
    assert zone.operations() == [
        LIST,
        CHANGE,
        GET_CHANGE,
        GET_CHANGE,
        LIST,
    ]  # GetChange returns PENDING, then INSYNC.
    assert zone.record() == ["10.0.6.4"]
    assert zone.record(OWNER, "TXT") == [owner("db-02", 2)]
    assert db_02.check().health is Health.OK


def test_remove_makes_no_calls_and_leaves_record(db_01: Node, zone: Zone) -> None:
    db_01.restore()
    zone.server.clear_calls_and_faults()
    for _ in range(2):
        db_01.remove()
    assert zone.operations() == []
    assert zone.record() == ["10.0.3.4"]


def test_quick_check_makes_one_call(db_01: Node, zone: Zone) -> None:
    db_01.restore()
    zone.server.clear_calls_and_faults()
    for _ in range(2):
        assert db_01.check().health is Health.OK
    assert zone.operations() == [LIST] * 2
    assert Route53Kit.default_check_interval_ms == 30_000


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda zone: zone.put("10.0.9.9"), "points at 10.0.9.9 instead of 10.0.3.4"),
        (lambda zone: zone.put("10.0.3.4", "10.0.6.4"), "points at 10.0.3.4, 10.0.6.4 instead of 10.0.3.4"),
        (lambda zone: zone.put("10.0.3.4", ttl_s=300), "has a TTL of 300 s instead of 30 s"),
        (Zone.delete, "does not exist"),
    ],
)
def test_record_drift_fails_check_and_is_recovered(
    db_01: Node, zone: Zone, change: Callable[[Zone], None], why: str
) -> None:
    db_01.restore()
    change(zone)
    check = db_01.check()
    assert (check.health, check.why) == (Health.FAILED, f"{NAME} {why}")
    db_01.recover()
    assert db_01.check().health is Health.OK
    assert zone.record() == ["10.0.3.4"]


def test_recover_does_not_reclaim_record_from_other_node(db_01: Node, db_02: Node, zone: Zone) -> None:
    """If two nodes both consider themselves the owner, the earlier one yields, so the record does not
    flap.
    """
    db_01.restore()
    db_02.restore()
    check = db_01.check()
    assert (check.health, check.why) == (Health.FAILED, f"{NAME} is owned by db-02")
    with pytest.raises(KitError, match="dns: recover: db-02 has taken over") as caught:
        db_01.recover()
    assert not isinstance(caught.value, Unanswered)
    assert zone.record() == ["10.0.6.4"]
    db_01.restore()  # Unlike a recovery, a takeover may claim the record.
    assert zone.record() == ["10.0.3.4"]


def test_unowned_record_is_overwritten_only_with_adopt(db_01: Node, zone: Zone) -> None:
    zone.put("10.0.9.9", ttl_s=300)
    for _ in range(2):
        with pytest.raises(
            KitError, match=r"already exists \(10\.0\.9\.9\) and no cluster owns it; set adopt"
        ):
            db_01.restore()
    assert zone.record() == ["10.0.9.9"]
    assert CHANGE not in zone.operations()
    db_01.restore(adopt=True)
    assert zone.record() == ["10.0.3.4"]
    assert db_01.check().health is Health.OK


@pytest.mark.parametrize("other", [{"cluster": "other"}, {"tag": "dns-2"}])
def test_adopt_does_not_overwrite_record_of_other_owner(db_01: Node, other: dict[str, Any]) -> None:
    replace(db_01, **other).restore()
    check = db_01.check()
    assert check.health is Health.FAILED
    assert "belongs to another" in check.why
    for act in (db_01.restore, db_01.recover):
        with pytest.raises(KitError, match=r"belongs to another.*delete the TXT record"):
            act(adopt=True)
    assert replace(db_01, **other).check().health is Health.OK


def test_unknown_fields_in_owner_record_are_ignored(db_01: Node, zone: Zone) -> None:
    db_01.restore()
    zone.delete(OWNER, "TXT", ttl_s=60)
    zone.put(owner("db-02", 7)[:-1] + ' mood=good"', name=OWNER, kind="TXT")
    db_01.restore()
    assert zone.record(OWNER, "TXT") == [owner("db-01", 8)]


@pytest.mark.parametrize("text", ['"v=spf1 -all"', '"kagemusha cluster=lab"'])
def test_unparsable_owner_record_counts_as_other_owner(db_01: Node, zone: Zone, text: str) -> None:
    zone.put(text, name=OWNER, kind="TXT")
    with pytest.raises(KitError, match="belongs to another"):
        db_01.restore(adopt=True)
    assert zone.record(OWNER, "TXT") == [text]


def test_restore_rejects_alias_and_routing_policy_records(db_01: Node, zone: Zone) -> None:
    zone.put_alias()
    with pytest.raises(KitError, match="alias or has a routing policy"):
        db_01.restore(adopt=True)
    zone.put("10.0.9.9", name="www.example.com", SetIdentifier="one", Weight=1)
    with pytest.raises(KitError, match="alias or has a routing policy"):
        db_01.restore(name="www.example.com", adopt=True)


def test_deleted_owner_record_fails_check_and_is_not_recreated(db_01: Node, zone: Zone) -> None:
    db_01.restore()
    zone.delete(OWNER, "TXT", ttl_s=60)
    check = db_01.check()
    assert check.health is Health.FAILED
    assert "no cluster owns it" in check.why
    with pytest.raises(KitError, match="set adopt = true"):
        db_01.recover()


def test_each_record_type_has_separate_owner_record(db_01: Node, zone: Zone) -> None:
    db_01.restore()
    six = replace(db_01, tag="dns6")
    six.restore(record_type="AAAA", value="FD00:0::4")
    assert zone.record(kind="AAAA") == ["fd00::4"]
    assert db_01.check().health is Health.OK
    assert six.check(record_type="AAAA", value="FD00:0::4").health is Health.OK


def test_restore_writes_normalized_cname(db_01: Node, zone: Zone) -> None:
    for _ in range(2):
        db_01.restore(record_type="CNAME", value="DB-01.example.net.")
        assert zone.record(kind="CNAME") == ["db-01.example.net"]
    assert db_01.check(record_type="CNAME", value="db-01.example.net").health is Health.OK


def test_value_is_primary_global_address_of_device(db_01: Node, zone: Zone) -> None:
    addresses: list[dict[str, Any]] = [
        {"family": "inet6", "local": "fe80::1", "scope": "link"},
        {"family": "inet", "local": "10.0.3.50", "scope": "global", "secondary": True},
        {"family": "inet", "local": "10.0.3.7", "scope": "global"},
        {"family": "inet6", "local": "fd00::7", "scope": "global"},
    ]
    run = ScriptedRunner()
    run.respond(
        "ip", "-json", "address", "show", "dev", "eth0", response=json.dumps([{"addr_info": addresses}])
    )
    node = replace(db_01, run=run)
    node.restore(device="eth0")
    assert zone.record() == ["10.0.3.7"]
    replace(node, tag="dns6").restore(device="eth0", record_type="AAAA")
    assert zone.record(kind="AAAA") == ["fd00::7"]


def test_node_without_ipv6_address_fails_with_remedy(db_01: Node, zone: Zone) -> None:
    wish = "the comm paths of db-01 have no IPv6 address"
    with pytest.raises(KitError, match=f"{wish}: set `value` for db-01"):
        db_01.restore(record_type="AAAA")
    check = db_01.check(record_type="AAAA")
    assert (check.health, check.why) == (Health.FAILED, wish)
    assert zone.operations() == []


def test_malformed_response_is_not_reported_as_missing_address(db_01: Node) -> None:
    kit = db_01.kit()

    async def look_at_nothing() -> RecordSnapshot:
        return parse_records({}, NAME, "A")

    kit._fetch_records = look_at_nothing  # type: ignore[method-assign]
    for action in (kit.restore, kit.quick_check):
        with pytest.raises(KeyError, match="ResourceRecordSets"):
            db_01.run_action(action())


@pytest.mark.parametrize(
    "name", ["example.com", "_a-b.example.com", "a.b-c.9.example.com", f"{'a' * 63}.com"]
)
def test_hostname_pattern_accepts_valid_names(name: str) -> None:
    assert re.fullmatch(HOSTNAME, name)


@pytest.mark.parametrize("name", ["com", "a..com", ".com", "-a.example.com", f"{'a' * 64}.com", "a.com."])
def test_hostname_pattern_rejects_invalid_names(name: str) -> None:
    assert not re.fullmatch(HOSTNAME, name)


def test_owner_record_is_found_past_hundreds_of_subdomains(db_01: Node, zone: Zone) -> None:
    db_01.restore()
    zone.put_many(f"{number:03}.{NAME}" for number in range(301))
    zone.server.clear_calls_and_faults()
    assert db_01.check().health is Health.OK
    assert zone.operations() == [LIST] * 2


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"ttl_ms": 1_500}, "ttl: must be a whole number of seconds"),
        ({"record_type": "CNAME"}, "value: missing; a CNAME record needs"),
        ({"record_type": "AAAA", "value": "10.0.3.4"}, "value: '10.0.3.4' is not an IPv6 address"),
        ({"value": "db-01.example.net"}, "value: 'db-01.example.net' is not an IPv4 address"),
        ({"record_type": "CNAME", "value": "a b"}, "value: 'a b' is not a DNS name"),
        ({"value": "10.0.3.4", "device": "eth0"}, "device: set either"),
    ],
)
def test_invalid_parameters_are_rejected(given: dict[str, Any], says: str) -> None:
    with pytest.raises(BadParameter, match=says):
        Route53Parameters(hosted_zone_id="Z1", name=NAME, **given)
