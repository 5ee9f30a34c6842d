"""Rules: requests that a load balancer answers itself or sends to another pool, each in a [rule.NAME]."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from ipaddress import IPv4Network, IPv6Network
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.reader import Table, read_named
from agent.config.toml.time_window import parse_hours
from agent.config.toml.values import Problems

_ANSWER = re.compile(r"sorry|status [45][0-9]{2}|redirect https?://[!-~]+|pool [!-~]+")
RequestPath = Annotated[str, Meta(title="a path", pattern=r"^/[!-)+-~]*\*?\Z", examples=["/admin/*"])]
HostName = Annotated[
    str, Meta(title="a host's name", pattern=r"^[A-Za-z0-9.-]+\Z", examples=["shop.example.com"])
]
_Method = Annotated[str, Meta(title="a method", pattern=r"^[A-Z]+\Z", examples=["POST"])]


@dataclass(frozen=True, kw_only=True)
class RuleTable:
    """[rule.NAME]"""

    answer: Annotated[
        str,
        Meta(
            description="What the client gets: the pool's sorry page, a status, another address, or "
            "the answer of another pool.",
            examples=["sorry", "status 403", "redirect https://example.com/", "pool images"],
        ),
    ]
    paths: Annotated[
        tuple[RequestPath, ...],
        Meta(description="For requests of one of these. One may end with *."),
    ] = ()
    hosts: Annotated[tuple[HostName, ...], Meta(description="And for one of these hosts.")] = ()
    methods: Annotated[tuple[_Method, ...], Meta(description="And by one of these methods.")] = ()
    clients: Annotated[
        tuple[IPv4Network | IPv6Network, ...], Meta(description="And from one of these networks.")
    ] = ()
    busy_above: Annotated[
        int | None,
        Meta(description="And while more requests than that are under way or wait in the pool.", ge=0),
    ] = None
    hours: Annotated[
        str | None,
        Meta(
            description="And between these times of the day, perhaps past midnight; in UTC if no time zone "
            "follows.",
            examples=["22:00-06:00", "22:00-06:00 Asia/Tokyo"],
        ),
    ] = None
    on: Annotated[bool, Meta(description="Whether it is on, until `kage rule` changes that.")] = True

    def __post_init__(self) -> None:
        if not _ANSWER.fullmatch(self.answer):
            how = '"sorry", "status 403", "redirect https://example.com/" or "pool NAME"'
            raise BadParameter("answer", f'write {how}, not "{self.answer[:60]}"')
        if self.hours is not None:
            parse_hours(self.hours)

    @property
    def pool(self) -> str:
        """To which it sends requests; "": the balancer answers them itself."""
        word, _, name = self.answer.partition(" ")
        return name if word == "pool" else ""

    def holds(self, now: datetime) -> bool:
        """Whether it is on at that time, unless an operator wants it otherwise."""
        return self.on and (self.hours is None or parse_hours(self.hours).include(now))


@dataclass(frozen=True)
class Rule:
    """A rule as a kit gets it."""

    name: str
    settings: RuleTable


def read_rules(document: Table, problems: Problems) -> Mapping[str, Rule | None]:
    """Every [rule.NAME], in the order of the file; None: it was refused."""
    tables = read_named(RuleTable, document, "rule", problems)
    return {name: Rule(name, each) if each else None for name, each in tables.items()}
