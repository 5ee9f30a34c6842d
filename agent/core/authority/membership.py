"""Which of two lists of voters is in force. How one takes the place of another: `voter_change`.

Keeps: a node whose list isn't the newest doesn't write at the arbiter, whose record has another mark then and
a number that is as great.
"""

from __future__ import annotations

from agent.core.model import VoterList


def begun(known: VoterList, mark: str) -> VoterList:
    """The list of a node that starts with this configuration, and went by that list before."""
    changed = known.mark not in {"", mark}
    return VoterList(number=known.number + changed, mark=mark)


def adopted(mine: VoterList, other: VoterList | None) -> VoterList:
    """This node's list, with the greatest number that anybody knows it by."""
    return other if other is not None and other.mark == mine.mark and other.number > mine.number else mine


def is_outdated(mine: VoterList, other: VoterList) -> bool:
    """Is there a list that isn't older than this node's, and another?"""
    return other.mark not in {"", mine.mark} and other.number >= mine.number
