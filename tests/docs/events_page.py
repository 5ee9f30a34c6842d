"""Generator of docs/reference/events.md, which describes every notice kind with its message catalogue
text.
"""

from agent.core.effects import Kind, Lasting
from agent.i18n import texts
from tests.docs.alarms import alarm_kinds

INTRODUCTION = """\
# Events

This page is generated from the code by `make reference`. A test checks that it is up to date.

The table lists every kind of notice. The kinds appear in `kage events` and in
[notifications](../how-to/notifications.md), and can be used in `notices = […]` filters. A kind with a link
can be raised as an alarm; [Alarms](alarms.md) explains how to respond to each alarm.

A *condition* [stays active](alarms.md#active-conditions) until its cause is gone. A *derived* fault lasts
too, and each node derives it from the nodes' reports. The other kinds record a moment.

| kind | course | description | automatic action |
|---|---|---|---|
"""


def page() -> str:
    """Return the Markdown page, with the notice kinds in alphabetical order."""
    return INTRODUCTION + "".join(f"{_row(kind)}\n" for kind in sorted(Kind, key=lambda kind: kind.value))


def _row(kind: Kind) -> str:
    name = f"`{kind.value}`"
    if kind in alarm_kinds():
        name = f"[{name}](alarms.md#{kind.value})"
    description = texts().notice[kind.value]
    course = "condition" if isinstance(kind.course, Lasting) else "derived" if kind.course else ""
    return f"| {name} | {course} | {description.happened} | {description.did} |"
