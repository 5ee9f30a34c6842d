"""The [health.NAME] tables: policies that restart services that are too old, slow or large in memory."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import Name
from agent.config.toml.durations import DAY_MS
from agent.config.toml.reader import Table, read, read_key, subtables
from agent.config.toml.time_window import Hours, parse_hours
from agent.config.toml.values import Problems, convert, did_you_mean, show
from agent.core.ids import HierarchyId
from agent.plan.pools.health import Policy, PolicyMode, Reaction


@dataclass(frozen=True, kw_only=True)
class HealthTable:
    """A [health.NAME] table: the thresholds of a health policy, and the reaction when one is exceeded."""

    of: Annotated[
        tuple[str, ...],
        Meta(
            description="The pools and hierarchies to which the policy applies.",
            min_length=1,
            extra={"alias": "applies_to", "safe": True},
        ),
    ]
    older_than_ms: Annotated[
        int | None,
        Meta(
            description="The policy is violated if a hierarchy or pool instance has been running for longer "
            "than this.",
            ge=60_000,
            le=365 * DAY_MS,
        ),
    ] = None
    requests_above: Annotated[
        int | None,
        Meta(
            description="The policy is violated if a pool instance has received more than this number of "
            "requests since it started. Applies only to pools behind a load balancer.",
            ge=1,
        ),
    ] = None
    memory_above: Annotated[
        int | None,
        Meta(
            description="The policy is violated if memory use stays above this percentage for `duration`. "
            "The percentage is relative to the memory limit of the processes' control group or, if there is "
            "none, to the memory of the host. Pages that forked processes share count once.",
            ge=1,
            le=99,
        ),
    ] = None
    slower_than_ms: Annotated[
        int | None,
        Meta(
            description="The policy is violated if the response time stays above this value for `duration`. "
            "Behind a load balancer, the response time is the mean of the HTTP requests of the last 10 s, or "
            "of up to 60 s if that is needed to include ten requests. "
            "Otherwise, it is the time that `quick_check` takes.",
            ge=1,
            le=3_600_000,
        ),
    ] = None
    command: Annotated[
        tuple[str, ...] | None,
        Meta(
            description="The absolute path of a program that prints one number, such as a heap usage, and "
            "its arguments; no shell is used. It runs every 10 s on each node that runs the service, as the "
            "agent's user, with `KAGE_SERVICE` and `KAGE_NODE` set.",
            min_length=1,
        ),
    ] = None
    command_above: Annotated[
        float | None,
        Meta(
            description="The policy is violated if the number that `command` prints stays above this value "
            "for `duration`.",
        ),
    ] = None
    lasting_ms: Annotated[
        int,
        Meta(
            description="How long memory use, response time or the value of `command` must stay above its "
            "threshold to violate the policy.",
            ge=10_000,
            le=DAY_MS,
            extra={"alias": "duration"},
        ),
    ] = 300_000
    mode: Annotated[
        PolicyMode,
        Meta(
            description="What happens when the policy is violated. `monitor` only reports it. `supervised` "
            "asks an operator to approve a restart. `automatic` restarts a pool instance, or applies "
            "`reaction` to a hierarchy."
        ),
    ] = PolicyMode.MONITOR
    reaction: Annotated[
        Reaction,
        Meta(
            description="How a hierarchy is restarted. `switch-over` moves it to another node, which "
            "usually causes the shorter outage; `restart` restarts it on the same node."
        ),
    ] = Reaction.SWITCH_OVER
    not_between: Annotated[
        tuple[str, ...],
        Meta(
            description='Daily time windows, such as "08:00-19:00 Asia/Tokyo", during which the policy '
            "restarts nothing. A restart that is still needed happens afterwards.",
            extra={"safe": True},
        ),
    ] = ()
    restarts_most: Annotated[
        int,
        Meta(
            description="The maximum number of consecutive restarts that do not resolve the violation. "
            "After that, an alarm is raised, and restarts are suspended until the hierarchy or instance has "
            "been healthy for `min_restart_interval`.",
            ge=1,
            le=5,
            extra={"alias": "max_restarts"},
        ),
    ] = 3
    restart_every_ms: Annotated[
        int,
        Meta(
            description="The minimum time between two restarts. The policy does not move a hierarchy again "
            "within this time.",
            ge=60_000,
            le=365 * DAY_MS,
            extra={"alias": "min_restart_interval"},
        ),
    ] = 3_600_000

    def __post_init__(self) -> None:
        if self.command and self.command_above is None:
            raise BadParameter("command", "the command has no threshold. Set command_above.")
        if not self.command and self.command_above is not None:
            raise BadParameter("command_above", "no program supplies the value. Set command.")
        if self.command and not self.command[0].startswith("/"):
            raise BadParameter(
                "command", f"the program must be an absolute path, but got {show(self.command[0])}"
            )
        if {
            self.older_than_ms,
            self.requests_above,
            self.memory_above,
            self.slower_than_ms,
            self.command,
        } == {None}:
            others = "requests_above, memory_above, slower_than or command"
            raise BadParameter(
                "older_than",
                "the policy has no condition, so it would never apply. Set at least one of older_than, "
                f"{others}.",
            )
        for window in self.not_between:
            try:
                parse_hours(window)
            except BadParameter as error:
                raise BadParameter("not_between", error.message) from error


@dataclass(frozen=True)
class HealthSetup:
    """A health policy, and the daily time windows (`spared`) during which it must not restart anything."""

    policy: Policy
    spared: tuple[Hours, ...]


def read_health(
    document: Table, known: Collection[HierarchyId], balanced: Collection[HierarchyId], problems: Problems
) -> tuple[HealthSetup, ...]:
    """Read every [health.NAME] table, and return the valid policies.

    `known` lists all pools and hierarchies. `balanced` lists the pools that a load balancer can serve, which
    are the only valid targets for `requests_above`.
    """
    tables = subtables(document, "health", "NAME", where=(), problems=problems)
    policies = list[HealthSetup]()
    for name, table in tables.items():
        where = ("health", name)
        convert(Name, name, where, problems)
        settings = read(HealthTable, table, where, problems)
        targets = read_key(HealthTable, "of", table, where=where, problems=problems) or ()
        for position, target in enumerate(targets):
            if target not in known:
                hint = (
                    did_you_mean(target, known)
                    or f"; defined pools and hierarchies: {', '.join(known) or 'none'}"
                )
                problems.add((*where, "of", position), f"unknown pool or hierarchy {show(target)}{hint}")
            elif "requests_above" in table and target not in balanced:
                text = (
                    f"requests are not counted for {show(target)}: requests_above applies only to pools "
                    "that have a `port`"
                )
                problems.add((*where, "requests_above"), text)
        if settings is not None:
            policies.append(_setup(name, settings))
    return tuple(policies)


def _setup(name: str, settings: HealthTable) -> HealthSetup:
    policy = Policy(
        name=name,
        of=tuple(map(HierarchyId, settings.of)),
        older_than_ms=settings.older_than_ms,
        requests_above=settings.requests_above,
        memory_above=settings.memory_above,
        slower_than_ms=settings.slower_than_ms,
        command=settings.command or (),
        command_above=settings.command_above,
        lasting_ms=settings.lasting_ms,
        mode=settings.mode,
        reaction=settings.reaction,
        restarts_most=settings.restarts_most,
        restart_every_ms=settings.restart_every_ms,
    )
    return HealthSetup(policy, tuple(map(parse_hours, settings.not_between)))
