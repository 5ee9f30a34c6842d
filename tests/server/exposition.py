"""A strict parser for the Prometheus text format 0.0.4, which rejects anything that the format does not
guarantee.
"""

import re
from dataclasses import dataclass, field

from prometheus_client.parser import text_string_to_metric_families

NAME = r"[a-zA-Z_:][a-zA-Z0-9_:]*"
LABEL = rf'{NAME}="(?:[^"\\\n]|\\[\\"n])*"'
SAMPLE = re.compile(rf"({NAME})(?:\{{({LABEL}(?:,{LABEL})*)\}})? (\S+)")
UNESCAPED = {"\\\\": "\\", '\\"': '"', "\\n": "\n"}

Labels = frozenset[tuple[str, str]]


@dataclass
class Family:
    """A metric family: the type, help text and samples of one metric name."""

    type: str
    help: str
    samples: dict[Labels, float] = field(default_factory=dict)

    def value(self, **labels: str) -> float:
        """Return the value of the sample that has exactly these labels."""
        return self.samples[frozenset(labels.items())]


def parse_exposition(text: str) -> dict[str, Family]:
    """Parse `text` and return the metric families by name. Raise ValueError if the text is malformed."""
    if not text.endswith("\n"):
        raise ValueError("the last line does not end with a newline")
    families, current, last_help = dict[str, Family](), "", ("", "")
    for line in text[:-1].split("\n"):
        if line.startswith("# HELP "):
            _, _, name, help_text = line.split(" ", 3)
            last_help = (name, help_text)
        elif line.startswith("# TYPE "):
            _, _, name, kind = line.split(" ")
            if name != last_help[0] or name in families or kind not in {"gauge", "counter"}:
                raise ValueError(f"misplaced, duplicate or unsupported TYPE line: {line}")
            if (kind == "counter") != name.endswith("_total"):
                raise ValueError(f"{name} is a {kind}, but the suffix _total must mark exactly the counters")
            current, families[name] = name, Family(kind, last_help[1])
        else:
            _add_sample(families, current, line)
    _compare_with_official_parser(text, families)
    return families


def _compare_with_official_parser(text: str, families: dict[str, Family]) -> None:
    """Check this module's reading of the format against the Prometheus project's own parser."""
    official = {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    ours = {
        (name, labels): value for name, family in families.items() for labels, value in family.samples.items()
    }
    assert official == ours


def _add_sample(families: dict[str, Family], current: str, line: str) -> None:
    found = SAMPLE.fullmatch(line)
    if found is None or found[1] != current:
        raise ValueError(f"expected a sample of {current}: {line!r}")
    pairs = [pair.split("=", 1) for pair in re.findall(LABEL, found[2] or "")]
    labels = frozenset((name, _unescape(value[1:-1])) for name, value in pairs)
    if len({name for name, _ in labels}) != len(pairs) or labels in families[current].samples:
        raise ValueError(f"duplicate label or sample: {line!r}")
    families[current].samples[labels] = float(found[3])


def _unescape(value: str) -> str:
    return re.sub(r'\\[\\"n]', lambda escape: UNESCAPED[escape[0]], value)
