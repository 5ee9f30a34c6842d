"""Numbering and comparison of voter lists. `membership_change` has the rules for changing the list.

A voter list has a fingerprint (`mark`) and a number that increases with each membership change.

Invariants:
- A node whose list is outdated does not write to the arbiter. The node detects this because the arbiter's
  record has a different fingerprint and a number that is at least as high as its own.
"""

from agent.core.model import VoterList


def voter_list_at_start(stored: VoterList, fingerprint: str) -> VoterList:
    """Return the voter list for an agent start, incrementing the stored number if the voters have changed."""
    changed = stored.mark not in {"", fingerprint}
    return VoterList(number=stored.number + changed, mark=fingerprint)


def merge_voter_lists(local: VoterList, other: VoterList | None) -> VoterList:
    """Return `other` if it is the same voter list as `local` with a higher number, and otherwise `local`."""
    return other if other is not None and other.mark == local.mark and other.number > local.number else local


def is_outdated(local: VoterList, other: VoterList) -> bool:
    """Return whether `other` is a different voter list whose number is at least that of `local`."""
    return other.mark not in {"", local.mark} and other.number >= local.number
