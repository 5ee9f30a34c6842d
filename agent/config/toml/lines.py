"""Line-based comparison of configuration texts, and the merge of an edit whose base has changed."""

from collections.abc import Sequence
from difflib import SequenceMatcher, unified_diff


def diff_lines(before: str, after: str) -> list[str]:
    """Return the lines of a unified diff, without the two that name the files."""
    return list(unified_diff(before.splitlines(), after.splitlines(), n=2, lineterm=""))[2:]


def with_line_endings_of(model: str, text: str) -> str:
    """Undo an editor's conversion of the line endings, and end the text with one."""
    text = text.replace("\r\n", "\n").removesuffix("\n") + "\n"
    return text.replace("\n", "\r\n") if "\r\n" in model else text


def merge(base: str, edited: str, active: str) -> tuple[str, bool]:
    """Combine two texts that derive from `base`. Return the result, and whether it has conflict markers.

    A conflict contains both versions of the lines, so the result never loses a change. The result has the
    line endings of `active`.
    """
    old, ours, theirs = (
        text.replace("\r\n", "\n").removesuffix("\n").split("\n") for text in (base, edited, active)
    )
    in_ours, in_theirs = _unchanged_lines(old, ours), _unchanged_lines(old, theirs)
    lines, has_conflict = list[str](), False
    old_at = our_at = their_at = 0
    for anchor in sorted(in_ours.keys() & in_theirs.keys()):
        before, mine, other = (
            old[old_at:anchor],
            ours[our_at : in_ours[anchor]],
            theirs[their_at : in_theirs[anchor]],
        )
        if mine in (before, other):
            lines += other
        elif other == before:
            lines += mine
        else:
            lines += ["<<<<<<< your edit", *mine, "=======", *other, ">>>>>>> the active configuration"]
            has_conflict = True
        lines += old[anchor : anchor + 1]
        old_at, our_at, their_at = anchor + 1, in_ours[anchor] + 1, in_theirs[anchor] + 1
    return with_line_endings_of(active, "\n".join(lines) + "\n"), has_conflict


def _unchanged_lines(old: Sequence[str], new: Sequence[str]) -> dict[int, int]:
    """Map the index of each unchanged line of `old`, and that of its end, to the index in `new`."""
    blocks = SequenceMatcher(a=old, b=new).get_matching_blocks()
    kept = {block.a + offset: block.b + offset for block in blocks for offset in range(block.size)}
    return kept | {len(old): len(new)}
