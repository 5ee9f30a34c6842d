"""Detects an HTTP proxy in front of a load balancer that trusts none.

HAProxy counts the requests whose `X-Forwarded-For` it drops. Any client can send that header, so the result
is only a hint for the operator, and never changes which sources are trusted.
"""

import csv
import re

from recovery_kits.haproxy.configuration.forwarding import DROPPED_COUNT, DROPPED_SOURCE
from recovery_kits.haproxy.proxy import Proxy

MIN_REQUESTS = 20
MIN_SHARE = 0.2  # A proxy's own health checks have no such header, and can outnumber the other requests.
_VARIABLE = re.compile(r"^(proc\.\w+): type=\w+ value=<(.*)>$", re.MULTILINE)


async def find_untrusted_proxy(proxy: Proxy, frontend: str) -> str | None:
    """Return the address of an apparent proxy, judging by the requests since HAProxy's last reload.

    Return "" if there is none, or None if there were too few requests. Raise OSError if the query fails.
    """
    commands = (f"show stat {frontend} 1 -1", f"get var {DROPPED_COUNT}", f"get var {DROPPED_SOURCE}")
    statistics, _, rest = (await proxy.execute_all(commands)).partition("\n\n")
    requests = sum(int(row.get("req_tot") or 0) for row in csv.DictReader(statistics.splitlines()))
    if requests < MIN_REQUESTS:
        return None
    variables: dict[str, str] = dict(_VARIABLE.findall(rest))
    is_frequent = int(variables.get(DROPPED_COUNT) or 0) >= MIN_SHARE * requests
    return variables.get(DROPPED_SOURCE, "") if is_frequent else ""
