"""A voter that decides about incidents with the previous release's code, which must be on PYTHONPATH.

The imports use that release's module paths. Each line of stdin is one call.
"""

import json
import sys

import msgspec

from agent import version
from agent.api.reports import StatusReport
from agent.api.reports.evidence import Evidence
from agent.health.incidents.ledger import Ledger
from agent.health.incidents.observations import observe
from agent.health.incidents.tracker import IncidentTracker
from agent.i18n import texts
from agent.notify.incident import Announcement
from agent.storage.notice_log import decode_notice


def main():
    assert version().startswith("0+"), "this is not the code of an earlier release"
    for call in map(json.loads, sys.stdin):
        result = None
        match call:
            case ["start", status, start_time]:
                tracker = IncidentTracker(
                    Ledger(), msgspec.convert(status, StatusReport), start_time, same_boot=False
                )
            case ["update", status, lines, now]:
                report, events = msgspec.convert(status, StatusReport), map(str.encode, lines)
                tracker.update(report, observe(report, Evidence()), map(decode_notice, events), now)
            case ["enter", node, announcement]:
                tracker.enter(node, msgspec.convert(announcement, Announcement))
            case ["due"]:
                result = [(item, texts().render(item.what)) for item in tracker.due()]
        print(msgspec.json.encode(result).decode(), flush=True)


if __name__ == "__main__":
    main()
