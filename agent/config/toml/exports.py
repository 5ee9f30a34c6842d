"""The grammar of NFS exports, which the `nfs` kit, its form and `kage protect --export` share."""

import re
from ipaddress import ip_network

from agent.config.toml.spelling import InvalidValueError, TextRule, fold, trim
from agent.config.toml.typed import normalize_path

ANY_CLIENT = "*"
_CLIENT = r"([^()\s]+?)(?:\(([^()\s]*)\))?"
_EXAMPLE = "10.0.0.0/16(rw)"
# The options that exportfs(8) knows, except `async`.
# fmt: off
_FLAGS = frozenset({
    "acl", "no_acl", "all_squash", "no_all_squash", "auth_nlm", "no_auth_nlm", "crossmnt", "nocrossmnt",
    "hide", "nohide", "mountpoint", "mp", "nordirplus", "pnfs", "no_pnfs", "ro", "rw", "root_squash",
    "no_root_squash", "secure", "insecure", "secure_locks", "insecure_locks", "security_label",
    "subtree_check", "no_subtree_check", "sync", "wdelay", "no_wdelay",
})
# fmt: on
_SETTINGS = {  # The pattern and an example of the value of each option that has one.
    "anonuid": (r"[+-]?[0-9]+", "65534"),
    "anongid": (r"[+-]?[0-9]+", "65534"),
    # exportfs(8) takes any text with 32 hexadecimal digits for a UUID.
    "fsid": (r"root|[+-]?(0[xX][0-9a-fA-F]+|[0-9]+)|([^0-9a-fA-F]*[0-9a-fA-F]){32}[^0-9a-fA-F]*", "1"),
    "sec": (r"((krb5[ip]?|sys|unix|none|null)(:|\Z))+", "sys"),
    "xprtsec": (r"((none|m?tls)(:|\Z))+", "tls"),
    **dict.fromkeys(("mountpoint", "mp", "refer", "replicas", "reexport"), (r".*", "")),
    **dict.fromkeys(("squash_uids", "squash_gids"), (r".*", "")),
}


def parse_client(text: str) -> tuple[str, list[str]]:
    """Split a client such as `10.0.0.0/16(rw)` into a network or `*`, and its options.

    Raise InvalidValueError for a client that no release accepts. Unknown options are not an error here.
    """
    match = re.fullmatch(_CLIENT, text)
    if match is None:
        raise InvalidValueError("client", text, f"expected a network and its options, such as {_EXAMPLE}")
    options = [option for option in (match[2] or "").split(",") if option]
    if "async" in options:
        raise InvalidValueError("client", text, "the option async can lose acknowledged writes. Remove it")
    try:
        # A single address becomes a network, because exportfs(8) would look up a bare address in DNS.
        return match[1] if match[1] == ANY_CLIENT else str(ip_network(match[1])), options
    except ValueError as error:
        reason = f"expected an IP address or a network without host bits, such as {_EXAMPLE}"
        raise InvalidValueError("client", text, reason) from error


def parse_export_option(text: str) -> list[tuple[str, str]]:
    """Parse typed text such as `DIRECTORY=NETWORK,NETWORK(OPTIONS)` into pairs of a directory and a client.

    A client without `ro` or `rw` gets `rw`. Unlike a file, the option exports only to named networks, and
    not to `*`. Raise InvalidValueError if the export cannot work.
    """
    client = r"[0-9A-Fa-f.:/]+(?:\([\w,=:@/.-]+\))?"
    directory, _, clients = text.replace("\uff1d", "=").partition("=")
    directory = trim(directory)
    clients = re.sub(r" ?([,(]) ?", r"\1", _normalize_clients(clients))
    is_plain = re.fullmatch(r"[\w/.@+-]+", directory, re.ASCII)
    if not (is_plain and re.fullmatch(rf"{client}(?:,{client})*", clients, re.ASCII)):
        raise InvalidValueError(
            "export",
            text,
            "expected a directory without special characters, and the clients' networks, such as "
            "/srv/files=10.0.1.0/24,10.0.4.0/24",
        )
    path = normalize_path(directory)
    return [(path, _complete_client(name)) for name in re.findall(client, clients)]


def normalize_export_option(text: str) -> str:
    """Return a typed export as a normalized value of `--export`. Raise InvalidValueError."""
    pairs = parse_export_option(text)
    return f"{pairs[0][0]}={','.join(client for _, client in pairs)}"


def _complete_client(client: str) -> str:
    _, options = parse_client(client)
    _check_options(options)
    if {"ro", "rw"} & set(options):
        return client
    return f"{client.partition('(')[0]}({','.join(['rw', *options])})"


def _check_options(options: list[str]) -> None:
    for option in options:
        name, separator, value = option.partition("=")
        if not separator and name in _FLAGS:
            continue
        if name not in _SETTINGS:
            reason = "expected an option of exports(5), such as rw, ro or no_root_squash"
            raise InvalidValueError("export option", option, reason)
        pattern, example = _SETTINGS[name]
        if not (separator and re.fullmatch(pattern, value)):
            reason = f"expected a value such as {name}={example}" if example else f"expected {name}=VALUE"
            raise InvalidValueError("export option", option, reason)


def _normalize_clients(text: str) -> str:
    """Fold a list of clients, and remove the spaces inside their parentheses."""
    clients = " ".join(fold(text).split())
    return re.sub(r"\([^()]*\)", lambda options: re.sub(r" ?([(),]) ?", r"\1", options[0]), clients)


def _normalize_line(line: str) -> str:
    path, *clients = trim(line).split(maxsplit=1) or [""]
    return " ".join([path, *map(_normalize_clients, clients)])


def _check_line(line: str) -> None:
    for client in line.split()[1:]:
        if match := re.fullmatch(_CLIENT, client):  # The kit itself rejects a malformed client, and `async`.
            _check_options([option for option in (match[2] or "").split(",") if option not in {"", "async"}])


EXPORT_LINE = TextRule(_normalize_line, _check_line)
