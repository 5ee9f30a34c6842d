"""Sentences about differing files, which reveal nothing of their contents."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path

from agent.api.requests.files import Difference, FileReport, FileState

MAX_FILE_NOTES = 10
MAX_NOTES_PER_DIRECTORY = 2


def describe_report(hierarchy: str, report: FileReport, reported: Collection[str] = ()) -> list[str]:
    """Return a note for each difference in the application's configuration that the readiness check omits.

    `reported` has the paths that the check has found to be needed, whose absence is therefore no news.
    """

    def is_new(item: Difference) -> bool:
        if item.on_standby is None and item.path in reported:
            return False
        return not (item.is_checked and differs_inside(item))

    files = list(filter(is_new, report.differences))
    surveyed = list(filter(is_new, report.surveyed))
    sentences, unnamed = summarize(surveyed, MAX_FILE_NOTES)
    notes = [*report.notes, *map(describe_difference, files[:MAX_FILE_NOTES]), *sentences]
    if files or surveyed:
        more = unnamed + len(files[MAX_FILE_NOTES:])
        hint = f"`kage ready {hierarchy} --diff` shows all differences in files"
        notes.append(f"{hint}, including {more} that these notes do not name" if more else hint)
    if report.error:
        notes.append(f"cannot search for further differences: {report.error}")
    return notes


def describe_difference(difference: Difference) -> str:
    """Return a sentence about a difference that reveals nothing of the file's contents."""
    path, ours, theirs = difference.path, difference.on_standby, difference.on_owner
    if ours is None or theirs is None:
        return f"{path} exists only on the {'owner' if ours is None else 'standby'}"
    if _describe_state(ours) == _describe_state(theirs):
        return f"{path} has other contents than on the owner"
    contents = (
        "has other contents, and " if ours.digest and theirs.digest and differs_inside(difference) else ""
    )
    here, there = _describe_state(ours), _describe_state(theirs)
    return f"{path} {contents}is {here} on the standby, but {there} on the owner"


def summarize(differences: Sequence[Difference], limit: int) -> tuple[list[str], int]:
    """Return up to `limit` sentences about the first differences in each directory, such as /etc/php.

    Also return the number of differences that no sentence names.
    """
    groups = defaultdict[tuple[str, ...], list[Difference]](list)
    for difference in differences:
        parts = Path(difference.path).parts
        groups[parts[: 3 if parts[1] == "etc" else 4]].append(difference)
    sentences = list[str]()
    for parts, group in groups.items():
        sentences += map(describe_difference, group[:MAX_NOTES_PER_DIRECTORY])
        if more := len(group[MAX_NOTES_PER_DIRECTORY:]):
            sentences[-1] += f" ({more} more in {Path(*parts)})"
    return sentences[:limit], len(differences) - len(sentences[:limit])


def differs_inside(difference: Difference) -> bool:
    """Return whether more than the owner and the mode of a file differ."""
    ours, theirs = difference.on_standby, difference.on_owner
    return not (ours and theirs and (ours.link, ours.shared_digest) == (theirs.link, theirs.shared_digest))


def _describe_state(state: FileState) -> str:
    return f"a link to {state.link}" if state.link else f"{state.user}:{state.group} {state.mode:04o}"


def describe_error(error: Exception) -> str:
    """Return the cause of a failed comparison or copy."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error) or "the request timed out"
