"""An HTTP client that posts numbered records, like `tests.machines.records`, and logs each failed request.

It sends several requests on each connection, so it notices both a closed port and a dropped connection.
"""

import sys
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.machines.records import RecordWriter, write_forever

REQUESTS_PER_CONNECTION = 5
TIMEOUT_S = 30.0  # A stalled write is measured instead of being repeated.


class PostWriter(RecordWriter):
    """Handle to a process that posts numbered records."""

    PROGRAM = "tests.lab.posts"

    def failures(self) -> list[str]:
        """Return the cause of each failed request."""
        log = self.acknowledged_file.with_suffix(".failed")
        return log.read_text().splitlines() if log.exists() else []


def _try_post(connection: HTTPConnection, log: Path, number: int) -> bool:
    try:
        connection.request("POST", "/", f"record {number}\n".encode())
        with connection.getresponse() as response:
            response.read()
            failure = "" if response.status == HTTPStatus.NO_CONTENT else f"status {response.status}"
    except (OSError, HTTPException) as error:
        failure = repr(error)
    if failure:
        with log.open("a") as failures:
            failures.write(f"{failure}\n")
    if failure or number % REQUESTS_PER_CONNECTION == 0:
        connection.close()
    return not failure


if __name__ == "__main__":
    file, first, pause, address, port, source = sys.argv[1:]
    client = HTTPConnection(address, int(port), TIMEOUT_S, (source, 0))
    post = partial(_try_post, client, Path(file).with_suffix(".failed"))
    write_forever(post, Path(file), int(first), float(pause))
