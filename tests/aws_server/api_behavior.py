"""Simulation of behavior that AWS shows in normal operation: eventual consistency and pagination.

Sources: the EC2 developer guide, "Eventual consistency" and "Pagination"; the EC2 API reference,
DescribeNetworkInterfaces.
"""

import re
import time
from collections import Counter, deque
from collections.abc import Hashable
from dataclasses import dataclass
from xml.etree import ElementTree

from tests.aws_server.state_snapshot import StateSnapshot

# The access key for test setup and assertions. Its calls get current, unpaginated results.
SETUP_KEY = "AKIATEST"
# With any of these filters, EC2 lists interfaces without pagination, however many the account has.
NARROW_FILTERS = frozenset(
    {
        "attachment.instance-id",
        "group-id",
        "mac-address",
        "private-dns-name",
        "private-ip-address",
        "subnet-id",
        "vpc-id",
    }
)
# Route 53 is absent because it always lists its latest records.
EVENTUALLY_CONSISTENT_SERVICES = frozenset({"ec2", "elasticloadbalancing"})
_READS = re.compile(r"\w+:(Describe|Get|Search|GET )")
_FILTER = re.compile(r"Filter\.\d+\.Name")


@dataclass(frozen=True, kw_only=True)
class ApiBehavior:
    """Settings for simulated eventual consistency and pagination. The defaults disable both."""

    # How many times each distinct read returns the state from before the latest changes.
    old_answers: int = 0
    old_for_s: float = 0.0  # How long each change stays invisible to reads.
    page_length: int = 0  # The maximum page size for paginated requests, or 0 for no additional limit.
    throttles_pages: bool = False  # Whether each page after the first is throttled once.
    many_interfaces: bool = False  # Whether the account has too many ENIs for an unpaginated list.


REAL = ApiBehavior(old_answers=1, page_length=1, throttles_pages=True, many_interfaces=True)


class StaleReads:
    """A tracker of recent changes that decides which reads return stale data. It is not thread-safe."""

    def __init__(self) -> None:
        self.behavior = ApiBehavior()
        # The time of each change and the state before it.
        self._before: deque[tuple[float, StateSnapshot]] = deque(maxlen=100)
        self._burst: StateSnapshot | None = None  # The state before the latest run of consecutive changes.
        self._read_counts: Counter[Hashable] = Counter()

    def clear(self) -> None:
        """Discard the recorded changes, so that reads return the current state."""
        self._before.clear()
        self._read_counts.clear()
        self._burst = None

    def snapshot_for(self, operation: str, key: str, request: Hashable) -> StateSnapshot | None:
        """Record a call and return the snapshot to serve it from, or None to use the current state.

        Call this method exactly once per call, before the call is applied.
        """
        behavior = self.behavior
        if key == SETUP_KEY or operation.partition(":")[0] not in EVENTUALLY_CONSISTENT_SERVICES:
            return None
        if not (behavior.old_answers or behavior.old_for_s):
            return None
        now_s = time.monotonic()
        if not _READS.match(operation):
            before = StateSnapshot()
            self._before.append((now_s, before))
            if self._burst is None or self._read_counts:
                self._burst = before
                self._read_counts.clear()
            return None
        self._read_counts[request] += 1
        if self._burst is not None and self._read_counts[request] <= behavior.old_answers:
            return self._burst
        return next((snapshot for at_s, snapshot in self._before if at_s > now_s - behavior.old_for_s), None)


def list_rejection_code(
    behavior: ApiBehavior, operation: str, parameters: dict[str, list[str]], key: str
) -> str | None:
    """Return the error code with which EC2 rejects an unpaginated list of too many ENIs, or None."""
    if key == SETUP_KEY or not behavior.many_interfaces or operation != "ec2:DescribeNetworkInterfaces":
        return None
    named = {values[0] for name, values in parameters.items() if _FILTER.fullmatch(name)}
    narrow = "MaxResults" in parameters or "NetworkInterfaceId.1" in parameters or named & NARROW_FILTERS
    return None if narrow else "OperationNotPermitted"


def paginate(behavior: ApiBehavior, parameters: dict[str, list[str]], response: bytes) -> bytes:
    """Return the requested page of a complete EC2 response."""
    if not behavior.page_length or not parameters.keys() & {"MaxResults", "NextToken"}:
        return response
    root = ElementTree.fromstring(response)
    namespace = root.tag.partition("}")[0] + "}"
    lists = [child for child in root if child.find(f"{namespace}item") is not None]
    if len(lists) != 1 or root.find(f"{namespace}nextToken") is not None:
        return response
    begin = int(parameters.get("NextToken", ["0"])[0])
    items = list(lists[0])
    end = begin + min(behavior.page_length, int(parameters.get("MaxResults", ["1000"])[0]))
    for item in items[:begin] + items[end:]:
        lists[0].remove(item)
    if end < len(items):
        ElementTree.SubElement(root, f"{namespace}nextToken").text = str(end)
    return ElementTree.tostring(root)
