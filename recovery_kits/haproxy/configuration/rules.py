"""Generates the frontend directives for the rules, which answer a request or select its pool."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.rules import Rule
from recovery_kits.haproxy.quoting import quoted
from recovery_kits.haproxy.requests import SORRY, path_condition

_NETWORKS_PER_LINE = 50  # HAProxy accepts 64 words in a line.


def routing_directives(pool: Pool, rules_map: Path) -> Iterator[str]:
    """Yield the frontend directives for a pool's rules.

    The first enabled rule that matches a request either responds to it or selects the pool that serves it.
    """
    unless_routed = ""
    for rule in pool.rules:
        *conditions, action = _rule(rule, pool, rules_map)
        yield from (*conditions, action + unless_routed)
        if rule.settings.pool:
            unless_routed = " !{ var(txn.pool) -m found }"


def _source_conditions(networks: Sequence[object]) -> Iterator[str]:
    """Yield ACL tests for client networks. HAProxy looks up the networks of one test in a single tree."""
    for start in range(0, len(networks), _NETWORKS_PER_LINE):
        yield f"src {' '.join(map(str, networks[start : start + _NETWORKS_PER_LINE]))}"


def _rule(rule: Rule, pool: Pool, rules_map: Path) -> Iterator[str]:
    """Yield the ACLs for a rule's conditions, followed by the `http-request` directive for its response."""
    settings = rule.settings
    conditions = {
        "paths": [path_condition(path) for path in settings.paths],
        "hosts": [f"req.hdr(host),host_only -i {host}" for host in settings.hosts],
        "methods": [f"method {method}" for method in settings.methods],
        "clients": list(_source_conditions(settings.clients)),
        "busy": [] if settings.busy_above is None else [f"be_conn({pool.name}) gt {settings.busy_above}"],
    }
    for key, tests in conditions.items():
        for test in tests:
            yield f"acl {rule.name}:{key} {test}"  # HAProxy combines ACLs of the same name with OR.
    kind, _, value = settings.answer.partition(" ")
    has_page = kind == "status" and int(value) in pool.settings.each_error_page()
    action = {
        "sorry": SORRY,
        "status": f"return status {value}{' default-errorfiles' if has_page else ''}",
        "pool": f"set-var(txn.pool) str({value})",
        "redirect": f"redirect location {quoted(value.replace('%', '%%'))}",
    }[kind]
    acl_names = " ".join(f"{rule.name}:{key}" for key, tests in conditions.items() if tests)
    yield f"http-request {action} if {{ str({rule.name}),map({rules_map},off) on }} {acl_names}".rstrip()
