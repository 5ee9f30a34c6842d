"""Keeps what an application, a script or a check has printed apart from the product's own sentences.

Such output may contain any secret, and no pattern can find them all. It therefore travels in a field named
`output`, beside the reason that it explains. The error messages of the system programs that the agent itself
runs, such as mount and mdadm, are part of the reason.

Invariants:
- No sentence contains output until an outlet adds it with `join_output` or `reveal_output`. A phrase is
  rendered without its output, so an outlet that does nothing discloses nothing.
- A reason whose author has not separated its output counts as output altogether (`separate_output`).
"""

from typing import Any

from agent.core.text.phrases import Phrase, Text, message

OUTPUT = "output"  # The name of the field, in phrases and in every stored or transmitted document.
UNSEPARATED_REASON = "the kit reports a problem"


def separate_output(reason: str, output: str | None) -> tuple[str, str]:
    """Return a reason and its output. None means that the reason itself may contain output.

    That is the case for a kit of the user's own, and for the records of release 0.7.0 and earlier.
    """
    if output is not None:
        return reason, output
    return (UNSEPARATED_REASON if reason else ""), reason


def attach_output(phrase: Phrase, output: str) -> Phrase:
    """Return `phrase` with the output that explains its placeholder `why`, or else the whole phrase."""
    return Phrase({**phrase, OUTPUT: output}) if output else phrase


def with_output(text: Text, output: str) -> Text:
    """Return a phrase or a plain text with its output attached."""
    if not output:
        return text
    return attach_output(message("clauses", clauses=[text]) if isinstance(text, str) else text, output)


def quote_output(output: str) -> Phrase:
    """Return a placeholder's value that consists of output. It reads "(omitted)" until it is revealed."""
    return attach_output(message("omitted"), output)


def find_output(value: Any) -> str:
    """Return the first output that a phrase carries at any depth, or ""."""
    if isinstance(value, dict):
        return str(value.get(OUTPUT) or find_output(list(value.values())))
    return next(filter(None, map(find_output, value)), "") if isinstance(value, list | tuple) else ""


def drop_output(value: Any) -> Any:
    """Return a phrase or a decoded JSON document without the output that it carries at any depth."""
    if isinstance(value, dict):
        # A report also has maps by the name of a node or a resource, which may be "output".
        kept = (pair for pair in value.items() if pair[0] != OUTPUT or not isinstance(pair[1], str))
        return {key: drop_output(item) for key, item in kept}
    return [drop_output(item) for item in value] if isinstance(value, list | tuple) else value


def join_output(reason: str, output: str) -> str:
    """Return a reason followed by its output, for an operator."""
    return f"{reason}: {output}" if reason and output else reason


def reveal_output(value: Any) -> Any:
    """Return a phrase whose text includes the output that it carries at any depth, for an operator."""
    if isinstance(value, list | tuple):
        return [reveal_output(item) for item in value]
    if not isinstance(value, dict):
        return value
    phrase = {key: reveal_output(item) for key, item in value.items() if key != OUTPUT}
    if not (output := value.get(OUTPUT)):
        return phrase
    if phrase == message("omitted"):
        return output
    why = phrase.get("why")
    if not why:
        return message("about", what=Phrase(phrase), why=output)
    joined = join_output(why, output) if isinstance(why, str) else message("about", what=why, why=output)
    return {**phrase, "why": joined}
