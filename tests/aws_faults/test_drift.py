"""Tests that no kit escalates a setting that another tool has changed, even if IAM denies its repair."""

import pytest

from recovery_kits.contract import Check, KitError, WorksInPart
from recovery_kits.route53.records import owner_name
from tests.aws_faults.bench import CHANGES, Bench
from tests.aws_server import Rule


def _delete_dns_records(bench: Bench) -> None:
    client, parameters = bench.server._client("route53"), bench.kit.parameters
    records = client.list_resource_record_sets(HostedZoneId=parameters.hosted_zone_id)["ResourceRecordSets"]
    names = {parameters.name, owner_name(parameters.name, "A")}
    changes = [
        {"Action": "DELETE", "ResourceRecordSet": record}
        for record in records
        if record["Name"][:-1] in names
    ]
    client.change_resource_record_sets(
        HostedZoneId=parameters.hosted_zone_id, ChangeBatch={"Changes": changes}
    )
    client.close()


@pytest.mark.parametrize("kind", sorted(CHANGES.keys() - {"ebs", "eni"}))
def test_denied_repair_keeps_resource_in_service_and_succeeds_once_permitted(bench: Bench, kind: str) -> None:
    kit, run = bench.kit, bench.agent.run
    if kind == "route53":
        assert not run(kit.quick_check()).say_again, "another node's claim is no drift"
        _delete_dns_records(bench)
    check = run(kit.quick_check())
    assert check == Check.drifted(check.why)
    bench.inject_faults(Rule(operation=CHANGES[kind], fault="error", status=403, code="AccessDenied"))
    with pytest.raises(WorksInPart, match="grant "):
        run(kit.reassert())
    with pytest.raises(KitError) as caught:
        run(kit.restore())
    assert caught.value.missing, "the restore of a restarted agent must not move a working hierarchy"
    bench.inject_faults()
    run(kit.reassert())
    assert run(kit.quick_check()) == Check.ok()
