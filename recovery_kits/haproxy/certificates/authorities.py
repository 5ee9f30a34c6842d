"""Converts the CA files of pools from the forms that Windows saves, such as UTF-16, which HAProxy rejects."""

import hashlib
from dataclasses import replace
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from agent.system.files.pem import converted_pem


def convert_authorities(pool: Pool, directory: Path) -> tuple[Pool, dict[Path, bytes]]:
    """Replace each `tls_authority` that needs conversion with the path of a copy in `directory`.

    Return the changed pool and the contents of the copies, which the caller writes. A file that is unreadable
    or has no certificate is not replaced, so that HAProxy's error names it. Performs blocking disk I/O.
    """
    copies = dict[Path, bytes]()

    def convert(served: Pool) -> Pool:
        file = served.settings.tls_authority
        try:
            pem = None if file is None else converted_pem(file)
        except OSError:
            return served
        if pem is None or b"CERTIFICATE-----" not in pem:
            return served
        copy = directory / f"authority-{hashlib.sha256(pem).hexdigest()[:16]}.pem"
        copies[copy] = pem
        return replace(served, settings=replace(served.settings, tls_authority=copy))

    return replace(convert(pool), others=tuple(map(convert, pool.others))), copies
