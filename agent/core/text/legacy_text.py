"""Recognition of the English sentences that earlier releases have stored.

Current agents attach a `Phrase` or a field to anything that a program must recognize, so their wording may
change. Call these functions only if that information is absent.

Invariants:
- No other module takes a decision from the wording of the product's own messages.
- The strings in this module are frozen: they are those of the releases, and do not follow the catalogue.
"""

from agent.core.enums import GROWTH_REASON


def is_growth_reason(why: str) -> bool:
    """Return whether a maintenance record is one that `kage protect` has stored before 0.6.0."""
    return why == GROWTH_REASON


def pool_of_event(text: str) -> str:
    """Return the pool that a `pool-down` or `pool-up` event without a phrase is about."""
    return text.partition(" ")[0].rstrip(":")
