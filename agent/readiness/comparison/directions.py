"""Sentences that name the side on which a file has changed, and the command for each direction of a copy."""

from collections.abc import Sequence

from agent.api.requests.files import Change
from agent.core.text.phrases import Phrase, message
from agent.system.text import shell_word


def describe_cause(change: Change, owner: str, standby: str) -> Phrase | None:
    """Return the cause of a difference, or None unless the node that has changed the file is known."""
    match change:
        case Change.OWNER:
            return message("changed-on-owner")
        case Change.FORMER_OWNER:
            return message("changed-on-former-owner", node=standby)
        case Change.STANDBY:
            return message("changed-on-standby", node=standby)
        case Change.CONFLICT:
            return message("changed-on-both", owner=owner, node=standby)
        case _:
            return None


def describe_commands(
    change: Change, hierarchy: str, paths: Sequence[str], *, owner: str, standby: str
) -> str:
    """Return the command for each direction. The one that keeps an owner's change comes first."""
    forward = describe_copy(hierarchy, paths, owner if change.needs_override else "")
    back = describe_copy(hierarchy, paths, standby)
    keep_owners = f"to keep the version of {owner}, run `{forward}`"
    keep_standbys = f"to keep the version of {standby}, run `{back}` and reload the application"
    if change is Change.FORMER_OWNER:
        return f"{keep_standbys}; {keep_owners}"
    return f"{keep_owners}; {keep_standbys}"


def describe_undo(hierarchy: str, paths: Sequence[str]) -> str:
    """Return the remedy for files that were changed on a standby, where the application has not run them."""
    return f"to undo that, run `{describe_copy(hierarchy, paths, '')}`; to keep the difference, use --accept"


def describe_activation(held: Phrase, owner: str) -> str:
    """Return the step that lets the changes of a `settings-held` phrase follow, or "" if none is known."""
    match held.get("why"):
        case {"id": "follow-not-started" | "follow-untested", "unit": unit}:
            return f"correct any error in the settings, and restart {unit} on {owner}"
        case {"id": "follow-not-loaded" | "follow-invalid", "unit": unit}:
            return f"correct any error in the settings, and reload or restart {unit} on {owner}"
        case {"id": "follow-package"}:
            return "install that version on the standby, and the settings will follow"
        case {"id": "follow-unchecked"}:
            return f"wait for the next check, and correct the application on {owner} if that fails"
        case _:
            return ""


def describe_copy(hierarchy: str, paths: Sequence[str], source: str) -> str:
    """Return the command that copies files from the owner, or with an override from the node `source`."""
    words = ["kage", "ready", hierarchy, "--copy", *map(shell_word, paths)]
    return " ".join([*words, "--from", source] if source else words)
