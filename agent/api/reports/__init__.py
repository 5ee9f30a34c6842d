"""Report types that the API returns as JSON and that the CLI and the web console display.

Reports are informational; the agent bases no ownership decision on them. They are msgspec structs because
`kage` starts a new process for every command, and defining them as dataclasses would add 25 ms to each start.
Fields named `*_time` are seconds since the epoch, and fields named `*_ms` are milliseconds.
"""

from agent.api.reports.commands import *  # noqa: F403
from agent.api.reports.configuration import *  # noqa: F403
from agent.api.reports.drills import *  # noqa: F403
from agent.api.reports.history import *  # noqa: F403
from agent.api.reports.plans import *  # noqa: F403
from agent.api.reports.status import *  # noqa: F403
