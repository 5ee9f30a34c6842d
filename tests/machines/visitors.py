"""An open-loop HTTP load generator, which sends requests at a constant rate regardless of pending responses.

`python -m tests.machines.visitors FILE ADDRESS PORT SOURCE RATE PATH...` requests the paths round-robin at
RATE requests per second in total, each on a new connection. Each completed request appends a line to FILE.
Latency is measured from the scheduled send time, which avoids coordinated omission; `late_ms` reports the
generator's own delay.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count, cycle
from pathlib import Path
from typing import TextIO

from tests.machines.client import now_s
from tests.machines.machine import Machine, Process

REQUEST_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class RequestResult:
    """The result of one HTTP request of the load generator."""

    due_s: float  # Scheduled send time (CLOCK_BOOTTIME).
    late_ms: float  # Delay of the generator between the scheduled and the actual send time.
    took_ms: float  # Latency, measured from the scheduled send time.
    status: int  # HTTP status, or 0 if there was no response.
    path: str
    responder: str  # The response body, which is the backend's name, or a description of the error.

    def line(self) -> str:
        """Serialize the result as one line of the results file."""
        numbers = f"{self.due_s:.4f} {self.late_ms:.2f} {self.took_ms:.2f} {self.status}"
        return f"{numbers} {self.path} {self.responder}\n"


class LoadGenerator:
    """Handle to the HTTP load generator process and to its results file."""

    def __init__(
        self, vpc: Machine, to: tuple[str, int], source: str, rate: float, paths: Sequence[str] = ("/",)
    ) -> None:
        self._results_file = vpc.logs / f"visitors-{now_s()}.txt"
        self._results_file.touch()
        arguments = (str(self._results_file), to[0], str(to[1]), source, str(rate))
        argv = (sys.executable, "-m", "tests.machines.visitors", *arguments, *paths)
        self._process: Process = vpc.spawn(*argv, log="visitors.log")

    def results(self, since_s: float = 0.0) -> list[RequestResult]:
        """Return the results of the completed requests that were scheduled at or after `since_s`."""
        text = self._results_file.read_text()
        found = map(_parse_result, text[: text.rfind("\n") + 1].splitlines())
        return [result for result in found if result.due_s >= since_s]

    def stop(self) -> None:
        """Stop the load generator process."""
        self._process.stop()


def summary(results: Sequence[RequestResult]) -> str:
    """Return a one-line summary with the number of responses per backend and the number of errors per
    kind.
    """
    answered = Counter(result.responder for result in results if result.status == 200)
    errors = Counter(f"{result.status} {result.responder}" for result in results if result.status != 200)
    backends = ", ".join(f"{name} {times}" for name, times in sorted(answered.items())) or "no backend"
    details = "".join(f"; {times} times {error}" for error, times in errors.items())
    return f"{len(results)} requests, answered by {backends}; {errors.total()} errors{details}"


def _parse_result(line: str) -> RequestResult:
    due_s, late_ms, took_ms, status, path, responder = line.split(" ", 5)
    return RequestResult(float(due_s), float(late_ms), float(took_ms), int(status), path, responder)


async def _send_request(to: tuple[str, int], source: str, path: str, due_s: float, output: TextIO) -> None:
    late_ms, status, responder, writer = (now_s() - due_s) * 1_000, 0, "", None
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*to, local_addr=(source, 0))
            writer.write(f"GET {path} HTTP/1.1\r\nHost: {to[0]}\r\nConnection: close\r\n\r\n".encode())
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        if head:
            status, responder = int(head.split()[1]), " ".join(body.decode(errors="replace").split())[:40]
        else:
            responder = "closed without an answer"
    except (OSError, TimeoutError) as problem:
        responder = type(problem).__name__
    finally:
        if writer is not None:
            writer.close()
    output.write(
        RequestResult(due_s, late_ms, (now_s() - due_s) * 1_000, status, path, responder or "-").line()
    )


async def _generate_load(
    to: tuple[str, int], source: str, rate: float, paths: Sequence[str], output: TextIO
) -> None:
    start_s, in_flight = now_s(), set[asyncio.Task[None]]()
    for number, path in zip(count(), cycle(paths), strict=False):
        due_s = start_s + number / rate
        await asyncio.sleep(max(0.0, due_s - now_s()))
        task = asyncio.create_task(_send_request(to, source, path, due_s, output))
        in_flight.add(task)  # Holds at most RATE x REQUEST_TIMEOUT_S tasks.
        task.add_done_callback(in_flight.discard)


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a", buffering=1) as results_file:
        to_address, port, from_address, per_second, *request_paths = sys.argv[2:]
        asyncio.run(
            _generate_load(
                (to_address, int(port)), from_address, float(per_second), request_paths, results_file
            )
        )
