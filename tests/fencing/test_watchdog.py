"""Tests that the watchdog fires by the self-fence deadline whatever the agent does, using a model of the
device.
"""

import asyncio
import errno
import os
import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.schema.watchdog import Timeouts, WatchdogSetup, min_dead_after_ms, timeouts_for
from agent.core.ids import Instant
from agent.core.model import Cluster, Heartbeat
from agent.fencing import watchdog
from agent.fencing.watchdog import Watchdog, WatchdogError, findings
from agent.fencing.watchdog_device import (
    WDIOF_ALARMONLY,
    WDIOF_MAGICCLOSE,
)
from tests.fencing.watchdog_model import WDIOF_SETTIMEOUT, WatchdogModel
from tests.simulation.directed import CLUSTER

PATH = Path("/dev/watchdog")
DEAD_AFTER_MS, MARGIN_MS = 2_000, 100
BALANCED = Timeouts(longest_s=2, safe_s=1)


def cluster(dead_after_ms: int, interval_ms: int = 250, *, arbiter: bool = False) -> Cluster:
    beat = Heartbeat(interval_ms=interval_ms, dead_after_ms=dead_after_ms)
    return replace(CLUSTER, heartbeat=beat, takeover_margin_ms=MARGIN_MS, arbiter=arbiter)


class Node:
    """A synchronous wrapper around an agent's `Watchdog` that uses a model device."""

    def __init__(self, runner: asyncio.Runner, machine: WatchdogModel, timeouts: Timeouts = BALANCED) -> None:
        self.runner, self.machine = runner, machine
        self.watchdog = Watchdog(PATH, timeouts, machine.clock, machine.open)

    def open(self, deadline: int | None = None) -> str:
        return self.runner.run(self.watchdog.open(instant(deadline)))

    def expect_open_error(self, deadline: int | None = None) -> str:
        with pytest.raises(WatchdogError) as caught:
            self.open(deadline)
        return str(caught.value)

    def feed(self, deadline: int | None) -> None:
        """Feed the watchdog and wait until its worker thread has finished."""
        self.watchdog.feed(instant(deadline))
        feeding = self.watchdog._feeding
        assert feeding is not None
        feeding.exception(timeout=20)

    def close(self, *, disarm: bool) -> None:
        self.runner.run(self.watchdog.close(disarm=disarm))


def instant(at: int | None) -> Instant | None:
    return None if at is None else Instant(at)


@pytest.fixture
def machine() -> WatchdogModel:
    return WatchdogModel()


@pytest.fixture
def node_on(runner: asyncio.Runner) -> Iterator[Callable[..., Node]]:
    made: list[Node] = []

    def make(machine: WatchdogModel, timeouts: Timeouts = BALANCED) -> Node:
        made.append(Node(runner, machine, timeouts))
        return made[-1]

    yield make
    for node in made:
        node.machine.responsive.set()
        node.watchdog._thread.shutdown()


# Arming.


def test_open_arms_watchdog_with_requested_timeout(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    assert node_on(machine).open() == "Model Watchdog, 2 s"
    assert machine.fires_at == machine.now + 2_000


@pytest.mark.parametrize(
    ("machine", "says"),
    [
        (WatchdogModel(shortest_s=5), "has a timeout of 60 s and cannot be set to 2 s"),
        (WatchdogModel(rounds_to_s=4), "has a timeout of 4 s and cannot be set to 2 s"),
        (WatchdogModel(rounds_to_s=2), "has a timeout of 2 s and cannot be set to 1 s"),
        (WatchdogModel(options=WDIOF_MAGICCLOSE), "has a timeout of 60 s and cannot be set to 2 s"),
        (
            WatchdogModel(options=WDIOF_MAGICCLOSE | WDIOF_SETTIMEOUT | WDIOF_ALARMONLY),
            "does not reset the host",
        ),
        (WatchdogModel(options=WDIOF_SETTIMEOUT), "is disarmed if the agent dies"),
    ],
    ids=[
        "too-long",
        "rounded-up",
        "only-after-new-renewals",
        "one-timeout-only",
        "alarm-only",
        "no-magic-close",
    ],
)
def test_unsuitable_device_is_rejected_and_disarmed(
    machine: WatchdogModel, says: str, node_on: Callable[..., Node]
) -> None:
    assert says in node_on(machine).expect_open_error()
    assert machine.fires_at is None


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (errno.ENOENT, "modprobe softdog"),
        (errno.EBUSY, "RuntimeWatchdogSec"),
        (errno.EACCES, "run the agent as root"),
    ],
)
def test_open_error_includes_remedy(runner: asyncio.Runner, error: int, says: str) -> None:
    def opener(path: Path) -> WatchdogModel:
        raise OSError(error, os.strerror(error))

    with pytest.raises(WatchdogError, match=says):
        runner.run(Watchdog(PATH, BALANCED, WatchdogModel().clock, opener).open(None))


@pytest.mark.parametrize("in_service", [True, False])
def test_rejected_device_stays_armed_only_while_resources_are_in_service(
    node_on: Callable[..., Node], in_service: bool
) -> None:
    machine = WatchdogModel(rounds_to_s=2)
    deadline = machine.now + 2_100 if in_service else None
    assert "cannot be set to 1 s" in node_on(machine).expect_open_error(deadline)
    assert machine.fires_at == (machine.now + 2_000 if in_service else None)


@pytest.mark.parametrize("in_service", [True, False])
def test_device_that_fails_to_set_timeout_is_rejected(
    machine: WatchdogModel, node_on: Callable[..., Node], monkeypatch: pytest.MonkeyPatch, in_service: bool
) -> None:
    """The device already reports the wanted timeout, so only the error shows that it is faulty."""

    def fail(seconds: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    machine.timeout_s = 1
    monkeypatch.setattr(machine, "_set_timeout", fail)
    node = node_on(machine, Timeouts(longest_s=1, safe_s=1))
    assert "cannot set the timeout" in node.expect_open_error(machine.now + 2_100 if in_service else None)
    assert (machine.fires_at is not None) is in_service


def test_non_watchdog_file_is_rejected_and_left_unchanged(runner: asyncio.Runner, tmp_path: Path) -> None:
    file = tmp_path / "watchdog"
    file.write_text("precious")
    for path in (file, Path("/dev/null")):
        with pytest.raises(WatchdogError, match="is not a watchdog device"):
            runner.run(Watchdog(path, BALANCED, WatchdogModel().clock).open(None))
    assert file.read_text() == "precious"


def test_device_that_opens_after_timeout_is_disarmed(
    machine: WatchdogModel, node_on: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "DEVICE_TIMEOUT_S", 0.05)
    node = node_on(machine)
    machine.responsive.clear()
    assert "opening the watchdog device /dev/watchdog timed out" in node.expect_open_error()
    machine.responsive.set()
    node.watchdog._thread.shutdown()
    assert (machine.opened, machine.fires_at) == (1, None)


# Feeding.


def test_watchdog_is_fed_indefinitely_without_deadline(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    for _ in range(10):
        machine.now += 1_000
        node.feed(None)
        assert machine.fires_at == machine.now + 2_000


def test_feeding_never_extends_timer_past_deadline(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    end = machine.now + 2_100
    while machine.now < end:
        node.feed(end)
        machine.now += 250
    assert machine.fires_at is not None
    assert end - 1_000 < machine.fires_at <= end  # As late as a timeout in whole seconds allows.


def test_feed_close_to_deadline_is_skipped(machine: WatchdogModel, node_on: Callable[..., Node]) -> None:
    node = node_on(machine)
    node.open()
    end = machine.now + 2_100
    node.feed(end)
    fires_at = machine.fires_at
    machine.now += 1_900
    node.feed(end)
    assert machine.fires_at == fires_at


def test_earlier_deadline_shortens_running_timer(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    node.feed(machine.now + 1_500)
    assert machine.fires_at == machine.now + 1_000
    node.feed(None)
    assert machine.fires_at == machine.now + 2_000


def test_feed_without_renewal_does_not_shorten_running_timer(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    end, fires_at = machine.now + 2_100, machine.fires_at
    machine.now += 250
    node.feed(end)  # From now on, only a timeout of 1 s would expire by the deadline.
    assert machine.fires_at == fires_at


def test_queued_feed_is_dropped_if_it_runs_too_late(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    end = machine.now + 2_100
    blocked = threading.Event()
    node.watchdog._thread.submit(blocked.wait)  # Block the worker thread, so that the feed is delayed.
    node.watchdog.feed(Instant(end))
    fires_at, machine.now = machine.fires_at, machine.now + 1_500
    blocked.set()
    node.watchdog._thread.shutdown()
    assert machine.fires_at == fires_at


def test_hung_device_does_not_block_feed_calls(machine: WatchdogModel, node_on: Callable[..., Node]) -> None:
    node = node_on(machine)
    node.open()
    machine.responsive.clear()
    for _ in range(1_000):  # This loop would hang if `feed` waited for the device.
        node.watchdog.feed(None)
    assert node.watchdog.feed_error == ""
    assert not node.watchdog._feeding.done()  # The query for the error has not waited for the device either.
    machine.responsive.set()
    node.watchdog._thread.shutdown()
    assert machine.fed <= 6  # The open, three timeout probes and one write each count as a feed.


def test_feed_error_is_reported_and_cleared_after_recovery(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    machine.now, machine.broken = machine.now + 500, True
    node.feed(None)
    assert "cannot feed the watchdog device /dev/watchdog" in node.watchdog.feed_error
    machine.broken = False
    node.feed(None)
    assert node.watchdog.feed_error == ""


@pytest.mark.parametrize(
    ("change", "actual_s"),
    [({"rounds_to_s": 4}, 4), ({"shortest_s": 2}, 2)],
    ids=["rounds-up", "refuses"],
)
def test_feed_reports_device_that_no_longer_accepts_tested_timeout(
    machine: WatchdogModel, node_on: Callable[..., Node], change: dict[str, int], actual_s: int
) -> None:
    node = node_on(machine)
    node.open()
    vars(machine).update(change)
    node.feed(machine.now + 1_500)
    assert f"accepted a timeout of 1 s earlier, but now uses {actual_s} s" in node.watchdog.feed_error


def test_next_feed_does_not_hide_timeout_that_device_has_changed(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    machine.rounds_to_s = 4
    node.feed(machine.now + 1_500)
    machine.now += 250
    node.feed(machine.now + 2_100)
    assert "now uses 4 s" in node.watchdog.feed_error


def test_feed_avoids_timeouts_that_device_rounds_up(node_on: Callable[..., Node]) -> None:
    machine = WatchdogModel(rounds_to_s=2)
    node = node_on(machine, Timeouts(longest_s=6, safe_s=4))
    node.open()
    node.feed(machine.now + 5_500)
    assert (machine.fires_at, node.watchdog.feed_error) == (machine.now + 4_000, "")
    assert node.watchdog.min_timeout_ms == 2_000


@pytest.mark.parametrize("seed", range(100))
def test_watchdog_fires_by_deadline_under_random_renewals(
    seed: int, machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    """The device fires by the deadline under a random sequence of renewals, missed renewals, stalls and
    removals.
    """
    dice = random.Random(seed)
    authority_ms = dice.choice([1_250, 2_000, 10_000])
    timeouts = timeouts_for(cluster(authority_ms))
    assert timeouts is not None
    node = node_on(machine, timeouts)
    node.open()
    harmless_by: int | None = None
    for _ in range(100):
        took_ms = dice.choice([1, 20, 90, 300])
        machine.now += took_ms
        match dice.randrange(8):
            case 0:
                harmless_by = None  # All resources were stopped.
            case 1 | 2 | 3 | 4:  # A renewal, measured from the time of its request.
                harmless_by = machine.now - took_ms + authority_ms + MARGIN_MS
            case 5:
                machine.now += dice.randrange(authority_ms)
        if machine.fires_at is not None and machine.now >= machine.fires_at:
            return  # The watchdog has reset the host.
        node.feed(harmless_by)
        if harmless_by is not None and harmless_by - machine.now >= 1_000:
            assert machine.fires_at is not None
            assert machine.fires_at <= harmless_by, f"seed {seed}"


# Closing, and reopening after an agent restart.


@pytest.mark.parametrize("disarm", [True, False])
def test_close_disarms_watchdog_only_when_requested(
    machine: WatchdogModel, node_on: Callable[..., Node], disarm: bool
) -> None:
    node = node_on(machine)
    node.open()
    node.close(disarm=disarm)
    assert (machine.fires_at is None) == disarm
    node.close(disarm=disarm)  # Closing is idempotent.


def test_restarted_agent_reopens_armed_watchdog_only_with_sufficient_lease(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    first = node_on(machine)
    first.open()
    first.feed(machine.now + 2_100)
    first.close(disarm=False)
    machine.now += 500
    fires_at = machine.fires_at
    second = node_on(machine)
    assert "would expire after this node's self-fence deadline" in second.expect_open_error(
        machine.now + 1_600
    )
    assert machine.fires_at == fires_at
    second.open(machine.now + 2_100)
    assert machine.fires_at == machine.now + 2_000


def test_failed_disarm_raises_error_warning_of_reset(
    machine: WatchdogModel, node_on: Callable[..., Node]
) -> None:
    node = node_on(machine)
    node.open()
    machine.broken = True
    with pytest.raises(WatchdogError, match="expect it to reset this host"):
        node.close(disarm=True)


# Compatibility with the cluster's timing settings.


@pytest.mark.parametrize(("dead_after_ms", "timeouts"), [(750, None), (2_000, (2, 1)), (10_000, (10, 6))])
def test_watchdog_timeouts_do_not_exceed_lease_plus_margin(
    dead_after_ms: int, timeouts: Timeouts | None
) -> None:
    assert timeouts_for(cluster(dead_after_ms, arbiter=True)) == timeouts


@pytest.mark.parametrize(
    ("interval_ms", "arbiter", "least_ms"), [(37, False, 1_037), (250, False, 1_250), (37, True, 1_500)]
)
def test_watchdog_requires_one_second_of_lease_after_each_renewal(
    interval_ms: int, arbiter: bool, least_ms: int
) -> None:
    assert min_dead_after_ms(cluster(750, interval_ms, arbiter=arbiter)) == least_ms
    assert timeouts_for(cluster(least_ms, interval_ms, arbiter=arbiter)) == (1, 1)
    assert timeouts_for(cluster(least_ms - 2, interval_ms, arbiter=arbiter)) is None


def test_findings_report_short_dead_after_and_missing_device(tmp_path: Path) -> None:
    there = WatchdogSetup(device=Path("/dev/null"))
    assert findings(there, cluster(DEAD_AFTER_MS)) == []
    (too_fast,) = findings(there, cluster(300, 37))
    assert "dead_after (300 ms) is too short" in too_fast.problem
    assert "dead_after to 1037ms" in too_fast.remedy
    (missing,) = findings(WatchdogSetup(device=tmp_path / "none"), cluster(DEAD_AFTER_MS))
    assert "systemctl enable --now kagemusha-softdog" in missing.remedy
