"""[console]: consoles that browsers reach over the network, and who may sign in there."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import Name, Port
from agent.config.toml.reader import (
    Table,
    parameters_of,
    read,
    read_known,
    refuse_unknown,
    subtable,
    subtables,
)
from agent.config.toml.values import Problems, convert

_PASSWORD = re.compile(r"scrypt:[A-Za-z0-9+/]{22}:[A-Za-z0-9+/]{43}")


@dataclass(frozen=True, kw_only=True)
class ConsoleTable:
    """[console] without its users"""

    certificate: Annotated[
        Path,
        Meta(
            description="The certificate with its chain, in PEM, at the same place on every node. The group "
            "`kagemusha-console` must be able to read it.",
            examples=["/etc/kagemusha-console/cert.pem"],
        ),
    ]
    certificate_key: Annotated[
        Path, Meta(description="Its key, the same.", examples=["/etc/kagemusha-console/key.pem"])
    ]
    domain: Annotated[
        str,
        Meta(
            description="What follows a node's name in the address that browsers use: with `example.com` "
            "the console of db-01 is at `https://db-01.example.com:7440`.",
            title="a domain",
            pattern=r"^([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?(\.(?!\Z)|\Z))*\Z",
            examples=["example.com"],
        ),
    ] = ""
    port: Annotated[Port, Meta(description="The port on every node.")] = 7440


@dataclass(frozen=True, kw_only=True)
class ConsoleUserTable:
    """[console.user.NAME]"""

    role: Annotated[
        Literal["guest", "operator", "administrator"],
        Meta(
            description="`guest` looks; `operator` also moves and repairs; `administrator` also stops "
            "services, may lose data, and changes the configuration."
        ),
    ]
    password: Annotated[
        str,
        Meta(
            description="What `kage console passwd` prints, never the password itself.",
        ),
    ]

    def __post_init__(self) -> None:
        if _PASSWORD.fullmatch(self.password) is None:  # which isn't shown: it may be one
            raise BadParameter("password", "write what `kage console passwd` prints, not the password itself")


@dataclass(frozen=True, kw_only=True)
class ConsoleSetup:
    """Where consoles listen, and for whom."""

    table: ConsoleTable
    users: Mapping[str, ConsoleUserTable]


def read_console(document: Table, problems: Problems) -> ConsoleSetup | None:
    """The whole of it; None where there is none, or something is wrong with it."""
    table = subtable(document, "console", (), problems=problems) if "console" in document else None
    if table is None:
        return None
    refuse_unknown(table, [*parameters_of(ConsoleTable), "user"], ("console",), problems)
    settings = read_known(ConsoleTable, table, lambda key: ("console", key), problems)
    users = dict[str, ConsoleUserTable]()
    for name, each in subtables(table, "user", "NAME", where=("console",), problems=problems).items():
        where = ("console", "user", name)
        convert(Name, name, where, problems)
        if (user := read(ConsoleUserTable, each, where, problems)) is not None:
            users[name] = user
    if not table.get("user"):
        problems.add(("console",), "nobody could sign in: write a [console.user.NAME] with role and password")
    return None if settings is None else ConsoleSetup(table=settings, users=users)
