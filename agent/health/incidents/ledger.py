"""The announcements of all nodes about the open and the most recent incidents.

The ledger is stored apart from the event log, which drops old events and loses the newest in a power cut.

Invariants:
- An incident that any node has resolved stays resolved. A new fault gets the next number.
- Nodes that know the same past choose the same number, so both sides of a partition use one ID.
"""

from collections import Counter
from collections.abc import Collection
from typing import Annotated, Any

import msgspec

from agent.notify.incident import Announcement, Subject

RETAINED = 3  # the number of finished incidents that are retained for each subject and series

# The latest announcement of each node about one incident.
Incident = Annotated[dict[str, Announcement], msgspec.Meta(min_length=1)]


def find_resolution(incident: Incident) -> Announcement | None:
    """Return the announcement that resolved an incident, or None if the incident is open."""
    return next((announcement for announcement in incident.values() if announcement.resolved), None)


def first_announcement(incident: Incident) -> Announcement:
    """Return the announcement of one of the nodes that have reported an incident."""
    return next(iter(incident.values()))


class Ledger(msgspec.Struct):
    """The content of `incidents.json`."""

    incidents: dict[str, list[Incident]] = {}  # by service, oldest first
    last_ids: dict[str, int] = {}  # the ID of each node's last event that has been entered
    protected: set[str] = set()  # the hierarchies that have had a standby
    running: set[str] = set()  # the hierarchies that were last seen in service on this node
    recovered: set[str] = set()  # the services that have been well since the fault of their open outage

    def subjects(self) -> list[Subject]:
        """Return the subject of each known incident."""
        return [first_announcement(item).subject for items in self.incidents.values() for item in items]

    def find(self, subject: Subject) -> list[Incident]:
        """Return the known incidents of `subject`, oldest first."""
        incidents = self.incidents.get(subject.service, ())
        return [incident for incident in incidents if first_announcement(incident).topic is subject.topic]

    def next_number(self, subject: Subject) -> int:
        """Return the number for a new incident."""
        return 1 + max((first_announcement(incident).number for incident in self.find(subject)), default=0)

    def resolution_times(self, subject: Subject, series: int | None = None) -> list[float]:
        """Return the Unix times at which the retained incidents of `subject` or one series were resolved."""
        resolutions = filter(None, map(find_resolution, self.find(subject)))
        return [found.time_ms / 1_000 for found in resolutions if series in (None, found.series)]

    def list_openings(self, subject: Subject) -> list[Announcement]:
        """Return the announcements of all nodes about the open incidents of `subject`."""
        unresolved = (incident for incident in self.find(subject) if find_resolution(incident) is None)
        return [announcement for incident in unresolved for announcement in incident.values()]

    def open_causes(self, subject: Subject) -> list[dict[str, Any]]:
        """Return the causes that the nodes have announced for the open incidents of `subject`."""
        return [opening.why for opening in self.list_openings(subject)]

    def enter(self, node: str, announcement: Announcement) -> bool:
        """Record an announcement by `node`, and return whether it is the first to resolve its incident."""
        for incident in self.find(announcement.subject):
            if first_announcement(incident).number == announcement.number:
                was_open = find_resolution(incident) is None
                if node not in incident or not incident[node].resolved:
                    incident[node] = announcement
                return was_open and announcement.resolved
        self.incidents.setdefault(announcement.service, []).append({node: announcement})
        return announcement.resolved

    def prune(self, me: str, services: Collection[str]) -> None:
        """Forget old incidents that `me` has finished, and the state of services that no longer exist."""
        self.protected.intersection_update(services)
        self.running.intersection_update(services)
        self.recovered.intersection_update(services)
        for subject in set(self.subjects()):
            by_number = sorted(self.find(subject), key=lambda incident: first_announcement(incident).number)
            newer = Counter[int]()
            for incident in reversed(by_number):
                series = first_announcement(incident).series
                newer[series] += 1
                is_finished = find_resolution(incident) and (me not in incident or incident[me].resolved)
                if is_finished and newer[series] > RETAINED:
                    self.incidents[subject.service].remove(incident)
