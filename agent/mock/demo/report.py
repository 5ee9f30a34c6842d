"""The result of `kage demo FILE`, which `--json` prints."""

from typing import Literal

import msgspec

StepKind = Literal["start", "switchover", "kill", "power-cut", "network-cut"]


class Untested(msgspec.Struct, frozen=True, kw_only=True):
    """A resource or a setting of the file that the demo does not run."""

    name: str  # A tag, or the key of a setting.
    kind: str  # The resource's kit, or "setting".
    replacement: Literal["stand-in", "directory", ""]


class RouteTarget(msgspec.Struct, frozen=True, kw_only=True):
    """The node to which one route of the mock account leads."""

    table: str
    destination: str
    node: str | None  # None if the route does not exist, or if its instance is stopped.


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """The longest interruption of one hierarchy during a step."""

    hierarchy: str
    seconds: float
    # The address and port that the client has probed. None if the agents' status was used.
    address: str | None


class Step(msgspec.Struct, kw_only=True):
    """The result of one step."""

    kind: StepKind
    subject: str  # The hierarchy, the resource or the node. Empty for the start.
    result: Literal["passed", "failed", "skipped"] = "passed"
    problem: str = ""  # The reason why the step has failed or was skipped.
    details: list[str] = []  # The output of a failed script or test, the denied calls and the agents' alarms.
    owners: dict[str, str] = {}  # The node on which each hierarchy runs afterwards.
    outages: list[Outage] = []
    routes: list[RouteTarget] = []
    stand_ins: list[str] = []  # Their starts and stops, in order.
    notifications: list[str] = []
    test_passed: bool | None = None  # None if the user's test has not run.


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The steps up to the first that has failed, and the parts of the file that they have not tested."""

    passed: bool
    steps: list[Step]
    not_tested: list[Untested]
