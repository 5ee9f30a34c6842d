"""The [console] table, which configures network access to the web console and its user accounts."""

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
    reject_unknown,
    subtable,
    subtables,
)
from agent.config.toml.values import Problems, convert

_PASSWORD = re.compile(r"scrypt:[A-Za-z0-9+/]{22}:[A-Za-z0-9+/]{43}")


@dataclass(frozen=True, kw_only=True)
class ConsoleTable:
    """The keys of the [console] table, excluding its users."""

    certificate: Annotated[
        Path,
        Meta(
            description="The TLS certificate and its chain, in PEM format. The path is the same on every "
            "node, and the file must be readable by the group `kagemusha-console`.",
            examples=["/etc/kagemusha-console/cert.pem"],
        ),
    ]
    certificate_key: Annotated[
        Path,
        Meta(
            description="The private key of the certificate, in PEM format. The path is the same on every "
            "node, and the file must be readable by the group `kagemusha-console`.",
            examples=["/etc/kagemusha-console/key.pem"],
        ),
    ]
    domain: Annotated[
        str,
        Meta(
            description="The DNS domain that is appended to a node's name to form the URL of its console. "
            "With `example.com`, the console of db-01 is at `https://db-01.example.com:7440`.",
            title="a domain name",
            pattern=r"^([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?(\.(?!\Z)|\Z))*\Z",
            examples=["example.com"],
            extra={"safe": True},
        ),
    ] = ""
    port: Annotated[Port, Meta(description="The TCP port on which the console listens on every node.")] = 7440


@dataclass(frozen=True, kw_only=True)
class ConsoleUserTable:
    """A [console.user.NAME] table: the role and password hash of one web console user."""

    role: Annotated[
        Literal["guest", "operator", "administrator"],
        Meta(
            description="The permissions of the user. A `guest` has read-only access. An `operator` can "
            "also move and recover services. An `administrator` can also stop services, perform operations "
            "that may lose data, and change the configuration."
        ),
    ]
    password: Annotated[
        str,
        Meta(
            description="The password hash that `kage console passwd` prints. Never enter the password "
            "itself.",
        ),
    ]

    def __post_init__(self) -> None:
        # The message omits the value, which may be a plaintext password.
        if _PASSWORD.fullmatch(self.password) is None:
            raise BadParameter(
                "password",
                "expected a password hash, not the password itself. Run `kage console passwd` to create the "
                "hash.",
            )


@dataclass(frozen=True, kw_only=True)
class ConsoleSetup:
    """The validated network settings and user accounts of the web console."""

    table: ConsoleTable
    users: Mapping[str, ConsoleUserTable]


def read_console(document: Table, problems: Problems) -> ConsoleSetup | None:
    """Read the [console] table and its users. Return None if it is absent or has invalid settings."""
    table = subtable(document, "console", (), problems=problems) if "console" in document else None
    if table is None:
        return None
    reject_unknown(table, [*parameters_of(ConsoleTable), "user"], ("console",), problems)
    settings = read_known(ConsoleTable, table, lambda key: ("console", key), problems)
    users = dict[str, ConsoleUserTable]()
    for name, user_table in subtables(table, "user", "NAME", where=("console",), problems=problems).items():
        where = ("console", "user", name)
        convert(Name, name, where, problems)
        if (user := read(ConsoleUserTable, user_table, where, problems)) is not None:
            users[name] = user
    if not table.get("user"):
        problems.add(
            ("console",),
            "no console user is defined, so signing in is impossible. Add a [console.user.NAME] table with "
            "a role and a password.",
        )
    return None if settings is None else ConsoleSetup(table=settings, users=users)
