"""The checks of a rollback to an earlier configuration version, in addition to those of every change.

Invariants:
- Without an override, a rollback never deletes a service whose data would stay unused on its mirror. The
  versions from the middle of `kage protect` would do that.
- A version's number is local to a node, so a caller that gives the digest too never gets another version.
"""

from collections.abc import Collection, Sequence

from agent.api.requests.overrides import DETACH_DATA
from agent.core.text.phrases import message
from agent.reconfig.consequences.detached_data import find_deleted_services
from agent.reconfig.history import Version
from agent.runtime.result import Rejection


def find_version(versions: Sequence[Version], number: int, digest: str = "") -> Version | None:
    """Return the latest version with this number, and with this digest if one is given."""
    matches = (version for version in reversed(versions) if version.number == number)
    return next((version for version in matches if digest in {"", version.digest}), None)


def check_rollback(active: str, version: Version, allow: Collection[str]) -> Rejection | None:
    """Return the reason why `version` must not replace the text `active`, or None. Parses both texts."""
    if DETACH_DATA in allow or not (detached := find_deleted_services(active, version.text)):
        return None
    tags = list(dict.fromkeys(data.tag for data in detached))
    paths = list(dict.fromkeys(str(data.path) for data in detached))
    return Rejection(message("rollback-detaches-data", number=version.number, tags=tags, paths=paths))
