"""Decides what a reader of an event gets of an application's output.

Invariant: an event whose sentences may contain output is shown as to a guest, unless the reader may have
the output.
"""

from dataclasses import replace

from agent.api.guest_view import filter_event
from agent.core.effects import Notice
from agent.core.text.output import drop_output, find_output, join_output, reveal_output
from agent.i18n import texts


def disclose_notice(notice: Notice, *, separates_output: bool, with_output: bool) -> Notice:
    """Return a logged notice with the output in its sentences, or with no output at all."""
    if not (with_output or separates_output):
        phrase, text = filter_event(drop_output(notice.phrase))
        return replace(notice, phrase=phrase, text=text)
    if not (output := find_output(notice.phrase)):
        return notice
    if not with_output:
        return replace(notice, phrase=drop_output(notice.phrase))
    phrase = reveal_output(notice.phrase)
    return replace(notice, phrase=phrase, text=texts().render(phrase, join_output(notice.text, output)))
