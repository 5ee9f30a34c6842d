"""Responses that name each mistake of a request at its field, so that a form can show it there."""

from collections.abc import Sequence

from starlette.responses import Response

from agent.api.reports.run_record import Failure, Line
from agent.api.transport.responses import to_json
from agent.core.text.phrases import Phrase
from agent.i18n import in_english


def describe_mistake(field: str, cause: Phrase) -> Failure:
    """Return a translatable mistake in one field."""
    return Failure(cause=Line(text=in_english(cause), phrase=cause), field=field)


def reject_mistakes(mistakes: Sequence[Failure], hint: str) -> Response:
    """Respond with the status 400. The `error` describes the first mistake, for clients that read no more."""
    error = f"{mistakes[0].field}: {mistakes[0].cause.text}"
    fields = list(dict.fromkeys(mistake.field.partition(".")[0] for mistake in mistakes))
    return to_json({"error": error, "hint": hint, "fields": fields, "mistakes": mistakes}, 400)
