"""The errors of `kage lab check`, and a bounded wait that retries after them."""

import time
from collections.abc import Callable

FIRST_INTERVAL_S, MAX_INTERVAL_S = 0.1, 2.0


class LabError(Exception):
    """A failure that ends the check. `hint` is the next step, and `code` is the AWS error code, if any."""

    def __init__(self, text: str, hint: str = "", code: str = "") -> None:
        super().__init__(text)
        self.text, self.hint, self.code = text, hint, code


def retry[T](attempt: Callable[[], T], timeout_s: float, goal: str) -> T:
    """Call `attempt` until it raises no LabError, and return its result.

    After `timeout_s`, raise a LabError that names `goal` and the last failure.
    """
    deadline, interval_s = time.monotonic() + timeout_s, FIRST_INTERVAL_S
    while True:
        try:
            return attempt()
        except LabError as error:
            if time.monotonic() >= deadline:
                text = f"timed out after {timeout_s:g} s waiting for {goal}: {error.text}"
                raise LabError(text, error.hint) from error
        time.sleep(interval_s)
        interval_s = min(1.5 * interval_s, MAX_INTERVAL_S)
