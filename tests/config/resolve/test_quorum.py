"""Tests of the quorum, fencing and watchdog settings of a valid configuration, and of the warnings about
them.
"""

from pathlib import Path

import pytest

from agent.config.model import SelfFence
from agent.config.schema.arbiter import S3Parameters
from agent.config.schema.fencing import AgentLevel, ClusterLabsTarget, Ec2Level, Ec2Target
from agent.config.schema.watchdog import WatchdogSetup
from agent.config.toml.host_port import HostPort, parse_host_port
from agent.core.enums import Fencing, OnAuthorityLost, Quorum
from agent.core.ids import NodeId
from agent.core.model import Confirmation
from tests.config.parsing import DB1, DB2, parsed, resource

ARBITER = '\n[arbiter]\nkind = "dynamodb"\ntable = "kagemusha"\n'
WATCHDOG = "\n[watchdog]\n"
W1 = NodeId("w-01")
THIRD_NODE = (
    ('db-02 = "10.0.6.4"\n', 'db-02 = "10.0.6.4"\nw-01 = "10.0.7.4"\n'),
    ('db-02 = "10.0.14.4"\n', 'db-02 = "10.0.14.4"\nw-01 = "10.0.15.4"\n'),
)
STOP_INSTANCE = """
[fencing.level.stop]
priority = 2
kind = "ec2"
limit = "30s"
node.db-01.instance = "i-0123456789abcdef0"
node.db-02.instance = "i-0123456789abcdef1"
node.db-02.action = "reboot"
"""
POWER = """
[fencing.level.power]
priority = 1
kind = "agent"
tries = 3
agent = "fence_apc"
secrets = ["password=/etc/kagemusha/apc.password"]
node.db-01.options = ["plug=1"]
node.db-02.options = ["plug=2"]
"""


def settings(*lines: str) -> tuple[str, str]:
    """Return the text replacement that adds `lines` to [cluster]."""
    return ('name = "shop"', "\n".join(('name = "shop"', *lines)))


def without_arbiter(*lines: str) -> tuple[str, str]:
    """Return the text replacement that removes [arbiter] and adds `lines` to [cluster], which precedes it."""
    return (ARBITER, "".join(f"{line}\n" for line in lines))


def test_witness_votes_but_runs_no_hierarchy() -> None:
    cluster = parsed(*THIRD_NODE, without_arbiter('witnesses = ["w-01"]')).cluster
    assert (cluster.nodes, cluster.witnesses) == ((DB1, DB2, W1), (W1,))
    assert (cluster.voters, cluster.arbiter) == (3, False)
    assert cluster.hierarchies[0].nodes == (DB1, DB2)


def test_s3_arbiter_is_parsed() -> None:
    config = parsed((ARBITER, '\n[arbiter]\nkind = "s3"\nbucket = "votes"\nregion = "eu-west-1"\n'))
    assert config.arbiter == S3Parameters(bucket="votes", region="eu-west-1")
    assert config.cluster.arbiter


def test_on_authority_lost_sets_self_fence_action_and_margin() -> None:
    power_off = parsed(settings('on_authority_lost = "poweroff"', 'takeover_margin = "3s"'))
    assert power_off.cluster.on_authority_lost is OnAuthorityLost.POWEROFF
    assert power_off.cluster.margin_ms == 3_000
    assert power_off.self_fence == SelfFence(on_authority_lost=OnAuthorityLost.POWEROFF)
    stop = parsed(settings('on_authority_lost = "stop"', 'stop_within = "30s"'))
    assert stop.cluster.on_authority_lost is OnAuthorityLost.STOP
    assert (stop.cluster.stop_within_ms, stop.cluster.margin_ms) == (30_000, 30_100)
    assert stop.self_fence.order == ("reboot",)


def test_confirm_failover_is_parsed() -> None:
    def asked(default: str) -> Confirmation | None:
        confirm = f'confirm_failover = {{ within = "5min", default = "{default}" }}'
        old = 'nodes = ["db-01", "db-02"]'
        return parsed((old, f"{old}\n{confirm}")).cluster.hierarchies[0].confirm

    assert asked("yes") == Confirmation(within_ms=300_000, default=True)
    assert asked("no") == Confirmation(within_ms=300_000, default=False)
    assert parsed().cluster.hierarchies[0].confirm is None


def test_isolation_check_targets_are_parsed() -> None:
    config = parsed(settings('isolation_check = ["10.0.0.1:53", "[fd00::1]:443", "proxy.example.com:3128"]'))
    assert config.isolation_check == (
        HostPort("10.0.0.1", 53),
        HostPort("fd00::1", 443),
        HostPort("proxy.example.com", 3128),
    )
    assert config.cluster.isolation_check
    assert not parsed().cluster.isolation_check


@pytest.mark.parametrize("text", ["10.0.0.1:53", "[fd00::1]:443", "proxy.example.com:3128"])
def test_host_port_round_trips_through_str(text: str) -> None:
    assert str(parse_host_port(text)) == text


@pytest.mark.parametrize(
    "text",
    ["", ":53", "host:", "host:-1", "host:65536", "a..b:1", "a b:1", "10.1:53", "[10.0.0.1]:53", "[]:1"],
)
def test_invalid_host_port_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        parse_host_port(text)


def test_fencing_levels_are_sorted_by_priority_with_per_node_targets() -> None:
    stop, power = (
        Ec2Level(
            name="stop",
            priority=2,
            tries=2,
            targets={
                DB1: Ec2Target(instance="i-0123456789abcdef0", limit_ms=30_000),
                DB2: Ec2Target(instance="i-0123456789abcdef1", limit_ms=30_000, action="reboot"),
            },
        ),
        AgentLevel(
            name="power",
            priority=1,
            tries=3,
            targets={
                node: ClusterLabsTarget(
                    agent="fence_apc",
                    options=(f"plug={plug}",),
                    secrets=("password=/etc/kagemusha/apc.password",),
                )
                for node, plug in ((DB1, 1), (DB2, 2))
            },
        ),
    )
    assert parsed(append=STOP_INSTANCE + POWER).fencing_levels == (power, stop)


def test_fencing_target_is_optional_for_node_without_hierarchies() -> None:
    (level,) = parsed(*THIRD_NODE, append=STOP_INSTANCE).fencing_levels
    assert set(level.targets) == {DB1, DB2}
    third = 'node.w-01.instance = "i-0123456789abcdef2"\n'
    (level,) = parsed(*THIRD_NODE, append=STOP_INSTANCE + third).fencing_levels
    assert set(level.targets) == {DB1, DB2, W1}


@pytest.mark.parametrize(
    ("quorum", "required", "expected"),
    [
        ("majority", "", Fencing.BESIDE),
        ("majority", "required = false", Fencing.BESIDE),
        ("majority", "required = true", Fencing.REQUIRED),
        ("none", "", Fencing.REQUIRED),
        ("none", "required = true", Fencing.REQUIRED),
    ],
)
def test_fencing_is_required_without_quorum_or_when_configured(
    quorum: str, required: str, expected: Fencing
) -> None:
    change = without_arbiter('quorum = "none"') if quorum == "none" else settings()
    config = parsed(change, append=f"\n[fencing]\n{required}\n{STOP_INSTANCE}")
    assert config.cluster.quorum is Quorum(quorum)
    assert config.cluster.fencing is expected


def test_watchdog_table_selects_default_or_named_device() -> None:
    assert parsed(append=WATCHDOG).watchdog == WatchdogSetup(device=Path("/dev/watchdog"))
    assert parsed(append=f'{WATCHDOG}device = "/dev/watchdog1"\n').watchdog == WatchdogSetup(
        device=Path("/dev/watchdog1")
    )


def test_resource_takes_reasserts_flag_from_kit() -> None:
    assert resource(parsed(), "vip").reasserts
    assert not resource(parsed(), "server").reasserts


ONLY_POWER_OFF = settings('on_authority_lost = "poweroff"')
FAST = settings('preset = "fast"')
REQUIRED = f"\n[fencing]\nrequired = true\n{STOP_INSTANCE}"


@pytest.mark.parametrize(
    ("changes", "append", "expected"),
    [
        ([], WATCHDOG, []),
        ([], "", ["No watchdog is configured"]),
        ([], STOP_INSTANCE, ["No watchdog is configured"]),
        ([], REQUIRED, []),
        ([FAST], "", ["No watchdog is used, because dead_after (300ms) is too short"]),
        ([FAST], WATCHDOG, ["No watchdog is used, because dead_after (300ms) is too short"]),
        ([FAST], REQUIRED, []),
        ([ONLY_POWER_OFF], WATCHDOG, ['With on_authority_lost = "poweroff", ']),
        (
            [*THIRD_NODE],
            WATCHDOG,
            [
                (
                    "With 4 votes, the cluster can lose 1 of them and keep quorum, "
                    "which is no more than with 3 votes."
                )
            ],
        ),
        ([*THIRD_NODE, without_arbiter()], WATCHDOG, []),
        ([without_arbiter('quorum = "none"')], "", ["Quorum is disabled"]),
        ([without_arbiter('quorum = "none"')], STOP_INSTANCE, ["Quorum is disabled"]),
    ],
)
def test_risky_quorum_and_watchdog_settings_cause_warnings(
    changes: list[tuple[str, str]], append: str, expected: list[str]
) -> None:
    notes = parsed(*changes, append=append).notes
    assert [note[: len(start)] for note, start in zip(notes, expected, strict=True)] == expected


def test_no_quorum_warning_describes_effect_of_network_partition() -> None:
    alone = without_arbiter('quorum = "none"')
    assert parsed(alone).notes[0].endswith("both may run the same hierarchy (split-brain).")
    assert parsed(alone, append=STOP_INSTANCE).notes[0].endswith("both may be stopped.")


def test_suggested_dead_after_clears_watchdog_warning() -> None:
    (note,) = parsed(FAST, append=WATCHDOG).notes
    assert note.endswith('set dead_after to at least "1500ms".')
    (note,) = parsed(settings('dead_after = "1s"'), append=WATCHDOG).notes
    assert note.endswith('set dead_after to at least "1500ms".')
    assert parsed(settings('dead_after = "1500ms"'), append=WATCHDOG).notes == ()


def test_remove_timeouts_exceeding_stop_timeout_cause_warning() -> None:
    def notes(within: str, limit: str) -> tuple[str, ...]:
        stop = settings('on_authority_lost = "stop"', f'stop_within = "{within}"')
        limited = ('kit = "address"', f'kit = "address"\nlimits = {{ remove = "{limit}" }}')
        return parsed(stop, limited, append=WATCHDOG).notes

    assert notes("150s", "30s") == ()  # 30 s for vip, plus 120 s for the script that it depends on.
    (note,) = notes("150s", "31s")
    assert note.startswith(
        "Stopping app can take up to 151s according to its remove timeouts, which exceeds stop_timeout = "
    )
