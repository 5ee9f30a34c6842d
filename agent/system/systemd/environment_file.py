"""Reads the agent's environment file as systemd does, so that a command reaches AWS as the agent does.

Source: `EnvironmentFile=` in systemd.exec(5).

Invariants:
- A variable of the caller is never replaced, and credentials from two sources are never mixed.
- No message contains a value, because it may be a secret.
"""

import errno
import os
import re
from collections.abc import Mapping
from pathlib import Path

DEFAULT_PATH = "/etc/kagemusha/environment"
PATH_VARIABLE = "KAGE_ENVIRONMENT_FILE"
_MAX_BYTES = 1 << 20
_QUOTED = r"""'(?P<single>[^']*)'?[ \t]*|"(?P<double>(?:\\.|[^"\\])*)"?[ \t]*"""
_ENTRY = (
    r"[#;][^\r\n]*|(?P<name>[^ \t\r\n][^=\r\n]*)"
    rf"(?:=[ \t]*(?P<quoted>(?:{_QUOTED})*)(?P<plain>(?:\\.|[^\\\r\n])*))?"
)
_SHARED = (
    r"AWS_(?!(DEFAULT_)?REGION$)\w+"  # The agent's region comes from its configuration or its instance.
    r"|(?i:(https?|no|all)_proxy)|SSL_CERT_(FILE|DIR)|REQUESTS_CA_BUNDLE|KAGE_TRUSTED_PROXIES"
)
_IDENTITY = (
    r"AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|(SESSION|SECURITY)_TOKEN|(DEFAULT_)?PROFILE"
    r"|(CONFIG|SHARED_CREDENTIALS)_FILE|(ROLE|WEB_IDENTITY|CONTAINER|CREDENTIAL)_\w+)"
)


def environment_path() -> Path:
    """Return the path of the agent's environment file."""
    return Path(os.environ.get(PATH_VARIABLE) or DEFAULT_PATH)


def parse_variables(text: str) -> tuple[dict[str, str], list[str]]:
    """Return the variables that systemd reads from `text`, and a message for each probable mistake."""
    variables, mistakes = dict[str, str](), list[str]()
    line, position = 1, 0
    for entry in re.finditer(_ENTRY, text, re.DOTALL):
        line, position = line + text.count("\n", position, entry.start()), entry.start()
        if entry["name"] is None or entry["name"].startswith("\ufeff#"):
            continue
        name = entry["name"].rstrip(" \t")
        if entry["plain"] is None or not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            cause = "starts with a byte order mark" if name[0] == "\ufeff" else "is not NAME=value"
            mistakes.append(f"line {line} is ignored, because it {cause}")
            continue
        quoted = (
            part["single"] or _unescape(part["double"] or "", r'["\\`$]')
            for part in re.finditer(_QUOTED, entry["quoted"], re.DOTALL)
        )
        variables[name] = "".join(quoted) + _unescape(entry["plain"].rstrip(" \t"), ".")
        if re.search(r"[ \t]#", entry["plain"]) or (entry["quoted"] and entry["plain"].startswith("#")):
            mistakes.append(f"line {line} ends with a comment, which becomes part of {name}")
    return variables, mistakes


def read_variables() -> tuple[dict[str, str], list[str]]:
    """Read and parse the environment file, which is optional. Raise OSError if it is unreadable."""
    try:
        with environment_path().open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except FileNotFoundError:
        return {}, []
    if len(content) > _MAX_BYTES:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), str(environment_path()))
    variables, mistakes = parse_variables(content.decode(errors="replace"))
    if b"\0" in content or any("\ufffd" in value for value in variables.values()):
        return {}, ["the file is ignored, because it is not UTF-8 text"]
    return variables, mistakes


def select_variables(
    variables: Mapping[str, str], own: Mapping[str, str], *, with_credentials: bool
) -> dict[str, str]:
    """Return those of the agent's `variables` that a command adds to its `own` environment."""
    with_credentials = with_credentials and not any(re.fullmatch(_IDENTITY, name) for name in own)
    present = {name.upper() for name in own}  # https_proxy would take precedence over HTTPS_PROXY.
    return {
        name: value
        for name, value in variables.items()
        if re.fullmatch(_SHARED, name)
        and name.upper() not in present
        and (with_credentials or not re.fullmatch(_IDENTITY, name))
        and not (name.startswith("AWS_ENDPOINT_URL_") and "AWS_ENDPOINT_URL" in own)
    }


def _unescape(text: str, escapable: str) -> str:
    return re.sub(rf"\\(?:\n|({escapable}))", r"\1", text)
