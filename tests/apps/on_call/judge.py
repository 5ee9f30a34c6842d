"""The rules for the texts that the operator gets."""

import math
import re
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from itertools import accumulate
from typing import Literal

MAX_STATUS_WORDS = 200
MAX_PAGE_WORDS = 50
SCREEN_ROWS = 24
SCREEN_COLUMNS = 80
Cure = Literal["cured", "failed", "inspection", "no command", "not served"]

_LINK = re.compile(r"https?://\S+|\S+\.md(#\S+)?")
_BODY = re.compile(r"""<\?xml|</\w+>|<\w+><\w+>|\{\s*\\?["']\w+\\?["']\s*:""")
_PROGRAMS = "kage|systemctl|journalctl|nft|iptables|ss|du|df|ls|mount|chmod|chown|openssl|curl|dmesg|aws"
_COMMAND = rf"(?:sudo )?(?:{_PROGRAMS}) [^`\n]+"
# An offered command follows a prompt, a colon or the indentation, and runs to the end of its line.
_OFFERED = re.compile(rf"(?:(?P<node>[\w-]*)\$ |: +|^ *)(?P<command>{_COMMAND})$", re.MULTILINE)
_INSPECTION = re.compile(
    r"(journalctl|ss|du|df|ls|openssl|curl|dmesg|nft list|iptables -[SL]|systemctl (status|cat|show)"
    r"|kage (check|doctor|events|explain|logs|nodes|pools|ready|status|timeline))\b(?!.*--copy)"
)
_QUOTED = re.compile(rf"`(?P<node>)(?P<command>{_COMMAND})`")


@dataclass(frozen=True)
class Advice:
    """A command that the status recommends, and the node that its prompt names, if any."""

    command: str
    node: str = ""

    @property
    def is_inspection(self) -> bool:
        """Return whether the command only shows something, and therefore cannot cure."""
        return bool(_INSPECTION.match(self.command))


@dataclass(frozen=True)
class Texts:
    """What the operator reads about one fault. `page` is empty if none has arrived."""

    status: str
    page: str  # As a destination with the default settings receives it.
    headline: str
    trusted_page: str = ""  # As a destination with `include_output` receives it.
    evidence: str = ""  # The text of the console's fault beneath its headline.
    action: str = ""  # The step that follows the sentence of each page.


@dataclass(frozen=True)
class Verdict:
    """The result of one fault."""

    status_names_cause: bool
    page_names_cause: bool
    console_names_cause: bool
    status_words: int
    page_words: int
    has_body: bool  # A text contains XML or JSON.
    cure: Cure

    @property
    def misses(self) -> list[str]:
        """Return the rules that the product has broken."""
        rules = {
            "the status lacks the cause": self.status_names_cause,
            "the page lacks the cause" if self.page_words else "no page": self.page_names_cause,
            "the console lacks the cause": self.console_names_cause,
            "the status is too long": self.status_words <= MAX_STATUS_WORDS,
            "the page is too long": self.page_words <= MAX_PAGE_WORDS,
            "XML or JSON": not self.has_body,
            "the command fails": self.cure != "failed",
            "the service does not recover": self.cure != "not served",
        }
        return [miss for miss, holds in rules.items() if not holds]


def names_cause(text: str, patterns: Sequence[str]) -> bool:
    """Return whether a text contains all patterns, whatever its case and its kinds of space."""
    line = " ".join(text.replace("\u2060", "").replace("\u2011", "-").split())
    return all(re.search(pattern, line, re.IGNORECASE) for pattern in patterns)


def cut_to_screen(text: str) -> str:
    """Return the first lines of a text that a terminal of the traditional size shows completely."""
    lines = text.splitlines()
    rows = accumulate(max(1, math.ceil(len(line) / SCREEN_COLUMNS)) for line in lines)
    return "\n".join(line for line, row in zip(lines, rows, strict=True) if row <= SCREEN_ROWS)


def find_advice(status: str, healthy_status: str) -> Advice | None:
    """Return the first command that a status offers beneath its first line, or else the first that it quotes.

    The lines that the status also had before the fault give no advice on it, and nor does quoted output.
    """
    routine = set(healthy_status.splitlines())
    own = (line for line in status.splitlines()[1:] if not line.lstrip().startswith(">"))
    text = "\n".join(line for line in own if line not in routine)
    match = _OFFERED.search(text) or _QUOTED.search(text)
    return Advice(match["command"].removeprefix("sudo ").strip(), match["node"] or "") if match else None


def judge(
    texts: Texts,
    patterns: Sequence[str],
    cure: Cure,
    *,
    is_verifiable: bool = False,
    is_known_after_page: bool = False,
) -> Verdict:
    """Apply the rules to the texts about one fault. As with `wc`, a word is anything between spaces.

    A cause that the agent can verify must be in the first line, the headline and every page. Any other must
    be on the first screen, and in the page of a trusted destination unless it is known only afterwards.
    """
    status = texts.status.partition("\n")[0] if is_verifiable else cut_to_screen(texts.status)
    console = texts.headline if is_verifiable else f"{texts.headline}\n{texts.evidence}"
    pages = (texts.page, texts.trusted_page) if is_verifiable else (f"{texts.trusted_page} {texts.action}",)
    return Verdict(
        status_names_cause=names_cause(status, patterns),
        page_names_cause=bool(texts.page)
        and (is_known_after_page or all(names_cause(page, patterns) for page in pages)),
        console_names_cause=names_cause(console, patterns),
        status_words=len(texts.status.split()),
        page_words=len(_LINK.sub("", texts.page).split()),
        has_body=any(map(_BODY.search, astuple(texts))),
        cure=cure,
    )
