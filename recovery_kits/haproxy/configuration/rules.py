"""Generates the frontend directives for the rules, which answer a request or select its pool."""

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.rules import Rule
from recovery_kits.haproxy.configuration.forwarding import source_conditions
from recovery_kits.haproxy.matching import host_condition, path_condition, path_conditions
from recovery_kits.haproxy.quoting import quoted
from recovery_kits.haproxy.requests import SORRY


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


def backend_selection(pool: Pool) -> Iterator[str]:
    """Yield the directives that send a client to its pool, or to the first fallback with a usable backend."""
    main, *routed = pool.fallback_chains()
    for first, *fallbacks in (*routed, main):  # The main pool takes all remaining clients.
        selected = "" if first is pool else f" {{ var(txn.pool) -m str {first.name} }}"
        for fallback in fallbacks:
            is_needed = f"{{ nbsrv({first.name}) eq 0 }} {{ nbsrv({fallback.name}) gt 0 }}"
            yield f"use_backend {fallback.name} if{selected} {is_needed}"
        yield f"use_backend {first.name} if{selected}" if selected else f"default_backend {first.name}"


def _path_tests(rule: Rule) -> Iterator[str]:
    """Yield the ACL tests for a rule's paths.

    A rule that keeps requests from the backends matches every interpretation of an ambiguous path. A rule
    that selects a pool exempts the request from the later rules, so it matches only the normalized path.
    """
    for path in rule.settings.paths:
        yield from [path_condition(path)] if rule.settings.pool else path_conditions(path)


def _cookie_condition(cookie: str) -> str:
    name, _, value = cookie.partition("=")
    return f"req.cook({name}) -m str -- {quoted(value)}" if value else f"req.cook({name}) -m found"


def _rule(rule: Rule, pool: Pool, rules_map: Path) -> Iterator[str]:
    """Yield the ACLs for a rule's conditions, followed by the directive for its response."""
    settings = rule.settings
    conditions = {
        "paths": list(_path_tests(rule)),
        "hosts": [host_condition(host) for host in settings.hosts],
        "methods": [f"method {method}" for method in settings.methods],
        "cookies": [_cookie_condition(cookie) for cookie in settings.cookies],
        "clients": list(source_conditions(settings.clients)),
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
    if pool.settings.protocol == "http":
        directive = f"http-request {action}"
    else:
        directive = f"tcp-request content {action if settings.pool else 'reject'}"
    acl_names = " ".join(f"{rule.name}:{key}" for key, tests in conditions.items() if tests)
    yield f"{directive} if {{ str({rule.name}),map({rules_map},off) on }} {acl_names}".rstrip()
