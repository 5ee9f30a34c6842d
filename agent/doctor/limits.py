"""The checks of `kage doctor` for timeouts that pass validation but are inconsistent with each other.

All checks are pure functions of the configuration.
"""

from collections.abc import Iterator

from agent.aws.timeouts import GRACE_S
from agent.config.model import Config
from agent.config.tables import PRESETS
from agent.config.toml.durations import format_duration
from agent.core.authority.arbiter_vote import RETRY_MS
from agent.core.enums import Quorum
from agent.core.model import Cluster, Resource
from agent.doctor.contract import DoctorVerdict, ok, problem
from recovery_kits.aws.retry import MAX_ATTEMPTS
from recovery_kits.registry import kits

# A restore makes a change and reads it back, and tries each call up to TRIES times.
RESTORE_CALLS = 2 * MAX_ATTEMPTS
WAIT_PARAMETERS = ("wait_ms", "in_sync_within_ms")  # The kit parameters that set how long a restore waits.


def check_aws_timeouts(config: Config) -> Iterator[DoctorVerdict]:
    """Check that the timeout of each resource action exceeds the worst-case duration of its AWS calls.

    Otherwise an AWS outage would be mistaken for a failure of the resource.
    """
    aws = config.aws
    aws_resources = [resource for resource in _resources(config) if kits()[resource.kit].aws_services]
    call_ms = aws.connect_timeout_ms + aws.read_timeout_ms + round(GRACE_S * 1_000)
    all_ok = True
    for resource in aws_resources:
        for action, timeout_ms, calls_ms in (
            ("quick_check", resource.limits.check_ms, call_ms),
            ("restore", resource.limits.restore_ms, RESTORE_CALLS * call_ms + _max_wait_ms(config, resource)),
        ):
            if timeout_ms <= calls_ms:
                all_ok = False
                yield problem(
                    f"{resource.tag}: the {action} timeout is {format_duration(timeout_ms)}, but its AWS "
                    f"calls can take {format_duration(calls_ms)}. During an AWS outage, the action "
                    "would fail instead of reporting an unknown result.",
                    f"increase the resource's {action} timeout, or reduce the AWS timeouts in [aws] or "
                    "in the resource's parameters",
                )
    if aws_resources and all_ok:
        yield ok(
            "the timeout of every action is long enough for its AWS calls (up to "
            f"{format_duration(call_ms)} each)"
        )


def check_recovery_windows(config: Config) -> Iterator[DoctorVerdict]:
    """Check that enough failures to trigger a failover can be detected within each `recovery_window`."""
    all_ok = True
    for resource in _resources(config):
        needed_ms = resource.max_recoveries * resource.check_interval_ms
        if resource.local_recovery and resource.failover and needed_ms > resource.recovery_window_ms:
            all_ok = False
            window = format_duration(resource.recovery_window_ms)
            yield problem(
                f"{resource.tag}: repeated failures never cause a failover, because detecting "
                f"{resource.max_recoveries + 1} failures takes {format_duration(needed_ms)}, which is "
                f"longer than recovery_window ({window})",
                "so that repeated failures cause a failover, increase recovery_window, "
                "or reduce max_recoveries or check_interval",
            )
    if all_ok:
        yield ok("every recovery_window is long enough for repeated failures to cause a failover")


def tolerated_outage_ms(cluster: Cluster) -> tuple[int, int]:
    """Return the range of durations after which an owner that reaches no other voter loses its lease.

    The last grant counts for `dead_after`, but may be two heartbeat intervals old when the outage starts, and
    the next request to the arbiter may be `RETRY_MS` away when it ends. At best the grant is new, and the
    owner waits for half of the takeover margin after it expires (see `agent.core.authority.owner`).
    """
    heartbeat = cluster.heartbeat
    shortest_ms = max(0, heartbeat.dead_after_ms - 2 * heartbeat.interval_ms - RETRY_MS)
    return shortest_ms, heartbeat.dead_after_ms + cluster.takeover_margin_ms // 2


def check_outage_tolerance(config: Config, *, on_ec2: bool) -> Iterator[DoctorVerdict]:
    """State how long an owner survives without the other voters, and recommend a longer timeout on EC2.

    A short timeout is a supported trade-off for a faster failover, so it is not reported as a problem.
    """
    cluster, conservative = config.cluster, PRESETS["conservative"]
    if cluster.votes_needed <= 1:
        text = "an owner needs no other node's vote, so it keeps running while its peers are unreachable"
    else:
        shortest_ms, longest_ms = tolerated_outage_ms(cluster)
        voters = "its peers and the arbiter together" if cluster.arbiter else "the other voters"
        text = (
            f"an owner tolerates an outage of {voters} for {shortest_ms / 1000:g} s, and loses its lease "
            f"and self-fences if the outage lasts longer than {longest_ms / 1000:g} s"
        )
    if on_ec2 and cluster.heartbeat.dead_after_ms < conservative.dead_after_ms:
        text += (
            '. On EC2, `preset = "conservative"` is recommended for production, because a zone outage can '
            "disturb the network and the AWS APIs at once. It raises dead_after from "
            f"{format_duration(cluster.heartbeat.dead_after_ms)} to "
            f"{format_duration(conservative.dead_after_ms)}, and a failover takes that much longer"
        )
    yield ok(text)


def check_startup_grace(config: Config) -> Iterator[DoctorVerdict]:
    """Check that a starting node waits long enough to receive its peers' heartbeats.

    This matters only with `quorum = "none"`, where no vote prevents two nodes from starting the same
    hierarchy.
    """
    cluster = config.cluster
    if cluster.quorum is not Quorum.NONE:
        return
    needed_ms = cluster.heartbeat.dead_after_ms
    if cluster.startup_grace_ms < needed_ms:
        yield problem(
            f"startup_grace ({format_duration(cluster.startup_grace_ms)}) is shorter than dead_after "
            f"({format_duration(needed_ms)}), so a starting node may start a hierarchy before it learns "
            "that a peer already runs it (split-brain)",
            f'set startup_grace = "{format_duration(needed_ms)}" or longer, or set quorum = "majority"',
        )
    else:
        yield ok("startup_grace is long enough for a starting node to receive its peers' heartbeats")


def _max_wait_ms(config: Config, resource: Resource) -> int:
    """Return the longest time that the resource's kit parameters let a restore wait for AWS on any node."""
    node_parameters = config.resources[resource.tag].parameters.values()
    return max(
        (getattr(parameters, name, 0) for parameters in node_parameters for name in WAIT_PARAMETERS),
        default=0,
    )


def _resources(config: Config) -> Iterator[Resource]:
    for hierarchy in config.cluster.hierarchies:
        yield from hierarchy.resources
