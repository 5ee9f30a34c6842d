"""What a node's HAProxy is to run by: its configuration, with the files that it needs besides.

Keeps: the mark stands for all of that but the rules' switches, so a renewed certificate or page is a change,
as another member is; balancers tell each other nothing in the clear.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from recovery_kits.haproxy.configuration import ProxyPlace, write
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.mirror.certificates import credentials

_MARK = "its mark"  # in its place, where the text begins
_credentials = functools.lru_cache(maxsize=2)(credentials)  # asked for each second


@dataclass(frozen=True)
class ProxySetup:
    """One that can be started."""

    text: str
    mark: str  # what HAProxy says of itself when it runs by this
    files: Mapping[Path, str] = field(default_factory=dict, repr=False)  # that it reads


def setup_of(
    parameters: HaproxyParameters, place: ProxyPlace, secrets: tuple[bytes, ...], rules: Mapping[str, bool]
) -> ProxySetup:
    """Looks at files, which blocks. `secrets`: see `Tools.secrets`. `rules`: which hold. Raises OSError."""
    files = {place.rules: "".join(f"{name} {'on' if on else 'off'}\n" for name, on in rules.items())}
    if parameters.has_peers:
        if not secrets:
            raise OSError("there is no cluster key here, so balancers can't speak to each other")
        own = _credentials(secrets)
        files |= {place.key: own.certificate + own.private_key, place.trusted: own.trusted}
    read = [(str(each), each.stat().st_mtime_ns) for each in files_of(parameters)]
    text = write(parameters, place, mark=_MARK)
    told = f"{text}{read}{files.get(place.trusted)}"
    mark = hashlib.sha256(told.encode()).hexdigest()[:16]
    return ProxySetup(text.replace(_MARK, mark, 1), mark, files)


def files_of(parameters: HaproxyParameters) -> Iterator[Path]:
    """What an operator has put there for HAProxy to read, as far as it is there; blocks."""
    pools = [each.settings for each in parameters.pool.with_others]
    of_pools = (file for pool in pools for file in (pool.tls_authority, *pool.each_error_page().values()))
    for each in (parameters.certificates, *of_pools):
        if each is not None and each.exists():
            yield from sorted(file for file in each.iterdir() if file.is_file()) if each.is_dir() else [each]
