"""The row type of the catalogues of faults."""

from dataclasses import dataclass

from tests.apps.on_call.actions import Action
from tests.apps.on_call.setups import Setup
from tests.apps.site import OWNER


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault, the words that name its cause, and the part of its repair that only a human can do."""

    cause: str
    patterns: tuple[str, ...]  # Regular expressions, all of which a text must contain in either case.
    setup: Setup
    steps: tuple[Action, ...]
    repair: tuple[Action, ...]
    seen_from: str = OWNER  # The node on which the operator signs in.
    is_verifiable: bool = False  # The agent can observe the cause itself, without the application's output.
    # Without a recovery the page leaves at once, and only the standby's failed start shows the cause.
    is_known_after_page: bool = False
