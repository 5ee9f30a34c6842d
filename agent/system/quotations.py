"""Prepares a program's output or a server's response for a message, which may later be cut at its end.

The functions cut no line, so the caller can still mask every secret in the result.
"""

import json
import re
from collections.abc import Sequence

# A longer quotation is reordered, because a report has 200 characters for it and for the program's name.
_MAX_ORDERED_LENGTH = 120
_MAX_JSON_DOCUMENTS = 20
_MAX_JSON_FIELDS = 5
_MESSAGE_FIELDS = ("message", "msg", "error", "err", "reason", "detail")
ERROR_WORDS = re.compile(
    r"error|exception|fatal|panic|emerg|fail|denied|refused|invalid|cannot|can't|could not|unable|no such",
    re.IGNORECASE,
)
# Other tags do not count, because an error about a configuration file may quote some, as Apache's do.
_MARKUP_START = re.compile(r"<\?xml|<!doctype|</?html|<(Response|ErrorResponse|Error)[ >]", re.IGNORECASE)
_ENTITIES = {"&lt;": "<", "&gt;": ">", "&quot;": '"', "&apos;": "'", "&#39;": "'", "&amp;": "&"}
_JSON_START = re.compile(r'\{\s*"')


def join_decisive_first(lines: Sequence[str]) -> str:
    """Join lines of output. If they are long, begin with the last one that reports an error."""
    stripped = [line.strip() for line in lines]
    joined = "; ".join(stripped)
    # An indented line continues another one, as the frames of a stack trace do.
    heads = [index for index, line in enumerate(lines) if not line[:1].isspace()]
    errors = [index for index in heads if ERROR_WORDS.search(lines[index])]
    first = (errors or heads or [0])[-1]
    if len(joined) <= _MAX_ORDERED_LENGTH or first == 0:
        return joined
    return f"{'; '.join(stripped[first:])} (after: {'; '.join(stripped[:first])})"


def replace_bodies(text: str) -> str:
    """Replace the XML, HTML and JSON documents in `text` with the messages that they contain."""
    return _replace_json(_replace_markup(text))


def find_element(markup: str, name: str) -> str:
    """Return the text of the first element called `name` in an XML or HTML document, or ""."""
    found = re.search(rf"<{name}(?: [^<>]*)?>([^<]*)</{name}>", markup, re.IGNORECASE)
    text = found[1].strip() if found else ""
    # A secret can be masked only in its decoded form. An outlet that interprets `<` escapes it again.
    for entity, character in _ENTITIES.items():
        text = text.replace(entity, character)
    return text


def _replace_markup(text: str) -> str:
    if (found := _MARKUP_START.search(text)) is None:
        return text
    start = 0 if found[0].startswith("</") else found.start()  # The tail of a long page lacks its opening.
    end = text.rfind(">") + 1
    body = text[start:end]
    if "</" not in body:
        return text
    error = ": ".join(filter(None, (find_element(body, "Code"), find_element(body, "Message"))))
    summary = error or find_element(body, "title") or find_element(body, "h1")
    return text[:start] + (summary or "(an HTML or XML document)") + text[end:]


def _replace_json(text: str) -> str:
    # The last documents matter most, and a limit keeps the time linear in the length of the text.
    starts = [found.start() for found in _JSON_START.finditer(text)]
    starts = [
        start for start in starts if not text[max(0, start - 40) : start].rstrip().endswith(('":', "["))
    ]
    parts = list[str]()
    position = 0
    for start in starts[-_MAX_JSON_DOCUMENTS:]:
        if start < position:
            continue
        try:
            document, end = json.JSONDecoder().raw_decode(text, start)
        except ValueError, RecursionError:
            continue
        parts += [text[position:start], _summarize_json(document)]
        position = end
    return "".join(parts) + text[position:]


def _summarize_json(document: dict[str, object]) -> str:
    fields = {name.lower(): value for name, value in document.items()}
    if isinstance(error := fields.get("error"), dict):
        fields |= {name.lower(): value for name, value in error.items()}
    for inner in document.values():
        if isinstance(inner, dict) and "error" in inner:
            fields.setdefault("error", inner["error"])
    messages = [value for name in _MESSAGE_FIELDS if isinstance(value := fields.get(name), str) and value]
    pairs = [f"{name}={value}" for name, value in document.items() if isinstance(value, str | int | float)]
    return ": ".join(messages) or " ".join(pairs[:_MAX_JSON_FIELDS]) or "(a JSON document)"
