"""Pools: members that answer the same requests, each in a table of its own, [pool.NAME].

A kit that needs one has a parameter of the type `Pool`, and the file names it there: `pool = "shop"`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.schema.request_classes import RequestClass
from agent.config.schema.rules import HostName, Rule
from agent.config.tables import DAY_MS
from agent.config.toml.host_port import HostPort, parse_host_port
from agent.config.toml.time_window import parse_hours
from agent.config.toml.values import show

_MEMBER = re.compile(r"(\S+)(?: weight ([0-9]{1,3}))?")
_MOST_WEIGHT = 256  # HAProxy's
_ASK_AS = ("mysql", "pgsql")  # checks that name a user
_COOKIES = {"active": "KAGE", "active-conditional": "JSESSIONID", "passive": "JSESSIONID"}

_MemberText = Annotated[
    str,
    Meta(
        title="an address and a port, perhaps with a weight,",
        examples=["10.0.3.21:8080", "10.0.6.21:8080 weight 2"],
    ),
]
_ERRORS = (400, 401, 403, 404, 405, 407, 408, 410, 413, 425, 429, 500, 501, 502, 503, 504)  # HAProxy's
_ErrorPage = Annotated[
    str,
    Meta(
        title="a status and a file,",
        pattern=rf"^(4xx|5xx|{'|'.join(map(str, _ERRORS))}) /[^\x00-\x1f\x7f]+\Z",
        examples=["404 /etc/kagemusha/404.html", "5xx /etc/kagemusha/5xx.html"],
    ),
]
Line = Annotated[str, Meta(title="a text of one line", pattern=r"^[^\x00-\x1f\x7f]+\Z")]


@dataclass(frozen=True)
class PoolMember:
    """Who answers requests."""

    at: HostPort
    weight: int = 1

    @property
    def name(self) -> str:
        """The same wherever it is listed, and in whatever order; HAProxy takes no brackets in it."""
        return f"{self.at.host}:{self.at.port}"


@dataclass(frozen=True, kw_only=True)
class PoolTable:
    """[pool.NAME]"""

    members: Annotated[
        tuple[_MemberText, ...], Meta(description="The servers. A weight is at most 256; the default is 1.")
    ] = ()
    members_by: Annotated[
        str | None,
        Meta(
            description="In place of `members`: the running EC2 instances that have this tag, or are in "
            "service in this Auto Scaling group, looked for every 30 s.",
            pattern=r"^(tag:[^=\x00-\x1f]+=[^\x00-\x1f]*|group:[^\x00-\x1f]+)\Z",
            examples=["tag:pool=shop", "group:shop"],
        ),
    ] = None
    port: Annotated[
        int | None, Meta(description="Where those that `members_by` finds answer.", ge=1, le=65_535)
    ] = None
    drained: Annotated[
        tuple[Annotated[str, Meta(title="a member and hours", examples=["10.0.3.21:80 23:00-06:00"])], ...],
        Meta(
            description="Members that get no new clients at these hours of each day, in UTC if no time zone "
            "follows."
        ),
    ] = ()
    protocol: Annotated[
        Literal["http", "tcp"],
        Meta(description="The members' protocol; `tcp` is anything else, such as SQL."),
    ] = "http"
    balance: Annotated[
        Literal["least-connections", "round-robin", "client", "first-alive"],
        Meta(
            description="Which member gets the next request. `client`: "
            "always the same member for a client's address; "
            "`first-alive`: the first of the list that works."
        ),
    ] = "least-connections"
    affinity: Annotated[
        Literal["active", "active-conditional", "passive", "client"] | None,
        Meta(
            description="Keep each client at its member: by the balancer's cookie (`active`); by a mark in "
            "the application's, so that only clients with a session stay (`active-conditional`); by the "
            "application's as it is (`passive`); by the client's address (`client`)."
        ),
    ] = None
    affinity_cookie: Annotated[
        str | None,
        Meta(
            description="The cookie's name: KAGE for `active`, else JSESSIONID.",
            pattern=r"^[A-Za-z0-9_.-]+\Z",
            examples=["SESSION"],
        ),
    ] = None
    weights: Annotated[
        Literal["fixed", "dynamic"],
        Meta(
            description="`dynamic`: a member that answers much more slowly than the others gets fewer new "
            "clients, down to a tenth."
        ),
    ] = "fixed"
    requests_at_once: Annotated[
        int | Literal["auto"] | None,
        Meta(
            title='"auto", or a whole number of at least 1,',
            description="The most that one member gets at a time; more wait. `auto`: as many as it answers "
            "without getting slow. Without it nothing waits.",
            examples=[50],
        ),
    ] = None
    queue_within_ms: Annotated[
        int, Meta(description="How long a request may wait for a member.", ge=100, le=DAY_MS)
    ] = 10_000
    queue_most: Annotated[
        int,
        Meta(
            description="How many requests may wait; others get the sorry page at once. With classes the "
            "least important are turned away first, from an eighth of it on.",
            ge=8,
            le=1_000_000,
        ),
    ] = 1_000
    guarantee: Annotated[
        int,
        Meta(
            description="This percentage of requests, chosen at random, comes first whatever their class, so "
            "that none starves.",
            ge=0,
            le=50,
        ),
    ] = 5
    answer_within_ms: Annotated[
        int,
        Meta(
            description="How long a member, or a client, may be silent before the connection is closed.",
            ge=100,
            le=DAY_MS,
        ),
    ] = 60_000
    slow_start_ms: Annotated[
        int | None,
        Meta(
            description="How long a member that came back gets fewer requests than others.", ge=100, le=DAY_MS
        ),
    ] = None
    tls_authority: Annotated[
        Path | None,
        Meta(
            description="Connect to members by TLS; this PEM file has the CA that signs their certificates. "
            "/etc/ssl/certs/ca-certificates.crt has the public authorities."
        ),
    ] = None
    tls_name: Annotated[
        HostName | None,
        Meta(description="The name that members' certificates have to have; without it any will do."),
    ] = None
    check: Annotated[
        Literal["http", "tcp", "ldap", "mysql", "pgsql", "redis", "smtp"] | None,
        Meta(description="What a member is asked every 2 s to see if it works; by default as `protocol`."),
    ] = None
    check_path: Annotated[
        Line,
        Meta(description="What an HTTP check asks for. Any status below 400 is right.", examples=["/health"]),
    ] = "/"
    check_host: Annotated[
        HostName | None, Meta(description="The `Host` header of an HTTP check; without it there is none.")
    ] = None
    check_body: Annotated[
        Line | None, Meta(description="What an HTTP check sends; then it is a POST, not a GET.")
    ] = None
    check_expect: Annotated[
        Line | None, Meta(description="A regular expression that the answer's first 16 KB have to match.")
    ] = None
    check_closing: Annotated[
        Line | None,
        Meta(description="The same for a member that will stop soon: it keeps clients and gets no new ones."),
    ] = None
    check_user: Annotated[
        Annotated[str, Meta(title="a user's name", pattern=r"^[A-Za-z0-9_-]{1,32}\Z")] | None,
        Meta(
            description=(
                "The user for the checks `mysql` and `pgsql`, without a password: MySQL must know it."
            ),
            examples=["haproxy"],
        ),
    ] = None
    sorry_page: Annotated[
        Path | None,
        Meta(description="An HTML file of at most 15 KB, shown with status 503 when no member can answer."),
    ] = None
    error_pages: Annotated[
        tuple[_ErrorPage, ...],
        Meta(
            description="The same for other errors: a status, `4xx` or `5xx`, and the file. The status stays."
        ),
    ] = ()
    replace_errors: Annotated[
        bool, Meta(description="Whether `error_pages` take the place of members' own pages, too.")
    ] = False

    def __post_init__(self) -> None:
        if bool(self.members) is (self.members_by is not None):
            raise BadParameter("members", "write either members or members_by")
        if isinstance(self.requests_at_once, int) and self.requests_at_once < 1:
            raise BadParameter("requests_at_once", "is at least 1; leave it out for no limit")
        if (self.members_by is None) is not (self.port is None):
            raise BadParameter("port", "goes with members_by, which needs it")
        names = Counter(member.name for member in self.each_member())
        if twice := next((name for name, times in names.items() if times > 1), None):
            raise BadParameter("members", f"{twice} is listed twice; give it a weight instead")
        for text in self.drained:
            member, _, hours = text.partition(" ")
            if _name_of(member) not in names:
                raise BadParameter("drained", f"{show(text)} has to begin with one of the members")
            parse_hours(hours, "drained")
        for key, there, what in self._each_need():
            if getattr(self, key) and not there:
                raise BadParameter(key, f"needs {what}")
        if self.checks_by in _ASK_AS and self.check_user is None:
            raise BadParameter(
                "check_user", f'check = "{self.checks_by}" needs it: the user that the check connects as'
            )

    def _each_need(self) -> Iterator[tuple[str, bool, str]]:
        """A key, whether what it needs is there, and what that is."""
        http = self.protocol == "http"
        yield "affinity", http or self.affinity == "client", 'protocol = "http"'
        for key in ("sorry_page", "error_pages"):
            yield key, http, 'protocol = "http"'
        for key in ("check_host", "check_body", "check_expect", "check_closing"):
            yield key, self.checks_by == "http", 'check = "http"'
        yield "check_user", self.checks_by in _ASK_AS, 'check = "mysql" or "pgsql"'
        yield "affinity_cookie", self.affinity in _COOKIES, 'an affinity by cookie, such as "active"'
        yield (
            "weights",
            self.weights == "fixed" or (http and self.balance != "first-alive"),
            ('protocol = "http", and another balance than "first-alive"'),
        )
        yield "requests_at_once", http or self.requests_at_once != "auto", 'protocol = "http"'
        yield "tls_name", self.tls_authority is not None, "tls_authority: who signed the certificates"
        yield "replace_errors", bool(self.error_pages), "error_pages"

    @property
    def tag(self) -> tuple[str, str]:
        """Name and value, where `members_by` is given; EC2 gives members of a group one of its own."""
        if self.group:
            return "aws:autoscaling:groupName", self.group
        name, _, value = (self.members_by or "").removeprefix("tag:").partition("=")
        return name, value

    @property
    def group(self) -> str:
        """The Auto Scaling group that `members_by` names; "": none."""
        kind, _, name = (self.members_by or "").partition(":")
        return name if kind == "group" else ""

    @property
    def checks_by(self) -> str:
        """The kind of check."""
        return self.check or self.protocol

    @property
    def cookie(self) -> str:
        """The one that keeps a client at its member; "" where none does."""
        return self.affinity_cookie or _COOKIES.get(self.affinity or "", "")

    @property
    def is_remembered(self) -> bool:
        """Who has to remember which client is at which member: the balancers, not the clients."""
        return self.affinity in {"passive", "client"}

    def each_error_page(self) -> Mapping[int, Path]:
        """Status -> its file; a status of its own counts more than its hundred, whatever the order."""
        pages = [each.split(maxsplit=1) for each in self.error_pages]
        found = {
            status: Path(file)
            for which, file in sorted(pages, key=lambda page: page[0].isdigit())
            for status in _ERRORS
            if which in {str(status), f"{status // 100}xx"}
        }
        if self.sorry_page is not None:
            found[503] = self.sorry_page
        return found

    def drained_at(self, now: datetime) -> Iterator[str]:
        """Members that get no new clients then; `now` knows its time zone."""
        for text in self.drained:
            member, _, hours = text.partition(" ")
            if parse_hours(hours).include(now):
                yield _name_of(member)

    def each_member(self) -> tuple[PoolMember, ...]:
        """In the order of the file; raises BadParameter."""
        return tuple(map(_member, self.members))


def _name_of(text: str) -> str:
    """Of a member written as in `members`, or as it is shown."""
    try:
        return PoolMember(parse_host_port(text)).name
    except ValueError:
        return text


@dataclass(frozen=True)
class Pool:
    """A pool as a kit gets it."""

    name: str
    settings: PoolTable
    rules: tuple[Rule, ...] = ()  # the first that fits a request holds
    classes: tuple[RequestClass, ...] = ()  # likewise
    is_placed: bool = False  # the cluster runs it: only some of its members have an instance
    others: tuple[Pool, ...] = ()  # to which its rules send requests; they have no rules of their own

    @property
    def with_others(self) -> tuple[Pool, ...]:
        """All that a balancer of this pool serves, this one first."""
        return (self, *self.others)

    def cookie_of(self, served: Pool) -> str:
        """The cookie of one of those. Clients ask one host for all: each needs a cookie of its own."""
        given = served.settings
        is_nameless = given.affinity == "active" and not given.affinity_cookie
        return f"{given.cookie}_{served.name}" if is_nameless and served is not self else given.cookie


def _member(text: str) -> PoolMember:
    try:
        if (found := _MEMBER.fullmatch(text)) is None:
            raise ValueError(text)
        at, weight = parse_host_port(found[1]), int(found[2] or 1)
        ip_address(at.host)  # a name would need DNS whenever the balancer starts
    except ValueError as problem:
        raise BadParameter(
            "members", f'write each as "10.0.3.21:8080" or "10.0.3.21:8080 weight 2", not {show(text)}'
        ) from problem
    if not 1 <= weight <= _MOST_WEIGHT:
        raise BadParameter("members", f"a weight is from 1 to {_MOST_WEIGHT}, not {weight}")
    return PoolMember(at, weight)
