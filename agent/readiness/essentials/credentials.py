"""Finds out whether an application relies on the certificate and key that Debian generates for each host.

Their contents differ between nodes, so no comparison covers them. The functions block.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from agent.executor.starts.data_placement import resolve
from agent.readiness.comparison.discovery import ETC
from agent.readiness.comparison.links import find_named_paths, read_settings

GENERATED_CREDENTIALS = ("/etc/ssl/certs/ssl-cert-snakeoil.pem", "/etc/ssl/private/ssl-cert-snakeoil.key")
GENERATE_COMMAND = "make-ssl-cert generate-default-snakeoil --force-overwrite"
_INCLUDED_SNIPPET = re.compile(r"\binclude\s+\S*(snippets/[^\s;\"']+)")
# PostgreSQL, Dovecot, vsftpd and Postfix may name a certificate although they do not use TLS.
_DISABLES_TLS = re.compile(
    r"^[ \t]*(ssl|ssl_enable|smtpd_tls_security_level)[ \t]*=[ \t]*'?(off|no|false|none)\b",
    re.MULTILINE | re.IGNORECASE,
)


def find_named_credentials(settings: Collection[str]) -> list[str]:
    """Return those of `GENERATED_CREDENTIALS` that the active settings name, directly or through a link."""
    # The link to an enabled site is among the settings, so its file in sites-available is still read.
    files = [
        path
        for path in map(Path, settings)
        if path.is_relative_to(ETC) and not path.parent.name.endswith("-available")
    ]
    included = set[str]()
    active = list[Path]()
    for file in files:
        texts = list(read_settings(file))
        included.update(name for text in texts for name in _INCLUDED_SNIPPET.findall(text))
        if file.parent.name != "snippets" and not any(map(_DISABLES_TLS.search, texts)):
            active.append(file)
    active += [file for file in files if any(map(file.match, included))]
    named = {str(resolve(path)) for path in find_named_paths(active) if path.is_relative_to(ETC)}
    return [path for path in GENERATED_CREDENTIALS if path in named]
