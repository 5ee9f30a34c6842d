"""Renders the entries of `health.causes` in the operator's language."""

import re

from agent.api.reports import CauseEntry, Statement
from agent.health.verdict import translated_values
from agent.i18n import texts

_FINAL_COMMAND = re.compile(r"\b(kage|systemctl)( [\w./=-]+)+$")


def statement_text(statement: Statement, language: str = "en") -> str:
    """Return a statement as a clause, without a final full stop."""
    catalogue = texts(language)
    template = getattr(catalogue, statement.section).get(statement.id, statement.id)
    text = catalogue.fill(template, translated_values(statement, language))
    if statement.section == "headline":
        text = catalogue.fill(catalogue.page["is"], {"name": statement.values["name"], "what": text})
    if statement.frame:
        text = catalogue.fill(catalogue.page[statement.frame], {**statement.values, "cause": text})
    return text.rstrip(".。")


def cause_clause(entry: CauseEntry, language: str = "en") -> str:
    """Return what is wrong and why, without a final full stop."""
    catalogue = texts(language)
    cause = statement_text(entry.cause, language)
    if entry.effect is None:
        return cause
    effect = statement_text(entry.effect, language)
    return catalogue.fill(
        catalogue.page["because" if entry.is_proved else "observed"], {"effect": effect, "cause": cause}
    )


def cause_sentence(entry: CauseEntry, language: str = "en") -> str:
    """Return the one sentence that says what is wrong and why."""
    catalogue = texts(language)
    text = cause_clause(entry, language)
    if _FINAL_COMMAND.search(text):  # The operator would copy a full stop with the command.
        return text
    return catalogue.fill(catalogue.page["sentence"], {"text": text})
