"""Checks that a cluster may start to use an arbiter's records, and releases them when it is destroyed."""

import asyncio
from collections.abc import Collection

from agent.arbiters.cluster_identity import ClusterFingerprint, cluster_fingerprint
from agent.arbiters.contract import Arbiter, ArbiterError, ArbiterUnavailableError, ForeignClusterError
from agent.comm import keys
from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase, message
from recovery_kits.contract import Finding

CHECK_TIMEOUT_S = 5.0  # An arbiter outage delays the validation of a change by at most this time.
RELEASE_ATTEMPTS = 3


async def check_change(arbiter: Arbiter | None, before: Config, after: Config) -> Phrase | None:
    """Return the reason why `after` must not replace `before` at the active arbiter, or None.

    An unavailable arbiter does not block a new hierarchy, because every later read checks the record's ID.
    It blocks a new ID, which could lock the cluster out of its own records.
    """
    is_kept = before.cluster.name == after.cluster.name and any(
        active in after.cluster.arbiters for active in before.cluster.arbiters[-1:]
    )
    if arbiter is None or not is_kept or not after.cluster_id:
        return None
    has_new_id = after.cluster_id != before.cluster_id
    checked = set() if has_new_id else {spec.name for spec in before.cluster.hierarchies}
    if not (added := [spec.name for spec in after.cluster.hierarchies if spec.name not in checked]):
        return None
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            holder = await _require_own(arbiter, after, added)
    except ForeignClusterError as error:
        return message("arbiter-foreign", problem=error.text, remedy=error.remedy)
    except ArbiterError, TimeoutError:
        return message("cluster-id-unverified") if has_new_id else None
    # A node that started with a wrong ID may adopt the one that the arbiter confirms.
    is_confirmed = holder is not None and holder.id == after.cluster_id
    if has_new_id and before.cluster_id and before.cluster.hierarchies and not is_confirmed:
        return message("cluster-id-changed", value=before.cluster_id)
    return None


async def find_foreign_records(arbiter: Arbiter, config: Config) -> list[Finding]:
    """Return a finding if the cluster has an ID and the arbiter's records may be another cluster's."""
    try:
        if config.cluster_id:
            await _require_own(arbiter, config, [spec.name for spec in config.cluster.hierarchies])
    except ForeignClusterError as error:
        return [Finding(error.text, error.remedy)]
    except ArbiterError as error:
        return [Finding(f"cannot read the arbiter's records: {error}", "try again", certain=False)]
    return []


async def release(arbiter: Arbiter, config: Config) -> None:
    """Record that the cluster is destroyed, so that a new cluster can use its name. Raise `ArbiterError`."""
    own = await _load_fingerprint(config)
    await arbiter.warm_up()
    for _ in range(RELEASE_ATTEMPTS):
        stored, version = await arbiter.read_fingerprints()
        if (updated := stored.after_destruction(own)) == stored:
            return
        await arbiter.write_fingerprints(updated, version)
    raise ArbiterUnavailableError("another agent keeps writing to the arbiter")


async def _require_own(
    arbiter: Arbiter, config: Config, hierarchies: Collection[HierarchyId]
) -> ClusterFingerprint | None:
    nodes = {*config.cluster.nodes, *config.cluster.replaced, *config.cluster.forced}
    return await arbiter.require_own(await _load_fingerprint(config), hierarchies, nodes)


async def _load_fingerprint(config: Config) -> ClusterFingerprint:
    try:
        key_ids = (await asyncio.to_thread(keys.load, config.key_file)).ids
    except keys.KeyFileError:  # Other checks report this error, and the ID identifies a cluster without keys.
        key_ids = ()
    return cluster_fingerprint(config, key_ids)
