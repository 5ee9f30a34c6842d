"""The `raw` parameter: lines that the operator adds to the sections of haproxy.cfg.

Invariant: a raw line cannot start a section, or change the ports, servers and process settings that the kit
controls.
"""

import re
from collections.abc import Collection, Iterator, Sequence

from agent.config.errors import BadParameter

_ENTRY = re.compile(r"(global|frontend|backend(?: ([^\s:]+))?): *(\S.*)")
_KEYWORD = re.compile(r"(?:(?:no|default) +)?([a-z0-9][\w.-]*)(?: |\Z)")
_SECTIONS = {
    *("acme", "backend", "cache", "crt-store", "defaults", "fcgi-app", "frontend", "global", "http-errors"),
    *("listen", "log-forward", "log-profile", "mailers", "peers", "program", "resolvers", "ring", "traces"),
    "userlist",
}
# The keywords that the kit controls, each with the setting to use instead, if there is one.
_RESERVED = {
    "bind": "listen",
    "mode": "the pool's protocol",
    "hard-stop-after": "reload_grace",
    **dict.fromkeys(("server", "server-template", "default-server"), "the pool's settings"),
    **dict.fromkeys(("chroot", "daemon", "description", "disabled", "localpeer", "master-worker"), ""),
    **dict.fromkeys(("user", "uid", "group", "gid", "server-state-file", "load-server-state-from-file"), ""),
}
_MARK = re.compile(r"  # raw\[(\d+)\]\Z")
_ALERT_LINE = re.compile(r"^\[ALERT\].*?\.cfg:(\d+)", re.MULTILINE)


def check_raw_lines(entries: Sequence[str], pools: Collection[str]) -> None:
    """Raise BadParameter for a malformed or forbidden entry. HAProxy itself validates the rest later."""
    for index, entry in enumerate(entries):
        match = _ENTRY.fullmatch(entry)
        if match is None or (first := _KEYWORD.match(match[3])) is None:
            problem = 'must be "global:", "frontend:", "backend:" or "backend POOL:" and an HAProxy directive'
        elif match[2] is not None and match[2] not in pools:
            problem = f"names a pool that this load balancer does not serve. Use one of: {', '.join(pools)}."
        elif first[1] in _SECTIONS:
            problem = "would start a new section, which is not supported. Remove it."
        elif first[1] in _RESERVED:
            remedy = f"Use {_RESERVED[first[1]]} instead." if _RESERVED[first[1]] else "Remove it."
            problem = f"sets `{first[1]}`, which Kagemusha controls. {remedy}"
        else:
            continue
        raise BadParameter("raw", f"`{entry}` {problem}", index=index)


def raw_directives(entries: Sequence[str], *sections: str) -> Iterator[str]:
    """Yield the directives for any of `sections`, each with a comment that identifies its entry."""
    for index, entry in enumerate(entries):
        section, _, directive = entry.partition(":")
        if section in sections:
            yield f"{directive.strip()}  # raw[{index}]"


def rejected_entry(config: str, output: str) -> int | None:
    """Return the index of the entry that the first alert of `haproxy -c` cites, or None if it cites none."""
    if (alert := _ALERT_LINE.search(output)) is None:
        return None
    number = int(alert[1])
    mark = _MARK.search("".join(config.split("\n")[number - 1 : number]))
    return None if mark is None else int(mark[1])
