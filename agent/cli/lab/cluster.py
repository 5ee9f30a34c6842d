"""Queries and commands for the lab's agents, which run `kage` on the nodes through SSM."""

import shlex

import msgspec

from agent.api.lookup import find_hierarchy
from agent.api.reports import HierarchyView, ReadyView, StatusReport
from agent.cli.lab.account import Account
from agent.cli.lab.errors import LabError, retry
from agent.decoding import decode_json
from agent.health.health import HEALTHY, problem_sentence


class Cluster:
    """The lab's cluster, as its two agents report it."""

    def __init__(self, account: Account) -> None:
        self._account, self._lab = account, account.lab
        self._hierarchy = account.lab.service.hierarchy

    def require_ready(self) -> str:
        """Return the owner. Raise LabError unless both nodes are healthy, in sync and ready to take over."""
        owners = {self._require_healthy(node).owner for node in self._lab.nodes}
        owner = owners.pop()
        if owners or owner not in self._lab.nodes:
            raise LabError(f"the nodes do not agree on an owner of {self._hierarchy}", "see `kage status`")
        assert owner is not None
        # `kage ready` exits with 1 if a standby is not ready, and still prints its report.
        script = f"kage ready {shlex.quote(self._hierarchy)} --json || test $? = 1"
        views = self._query(owner, script, list[ReadyView])
        standbys = [standby for view in views for standby in view.standbys]
        if not standbys or not all(standby.ready for standby in standbys):
            reasons = [shortfall.problem for standby in standbys for shortfall in standby.shortfalls]
            reasons += [standby.why_unknown for standby in standbys if standby.why_unknown]
            raise LabError(
                f"{self._lab.peer_of(owner)} is not ready to take over: {'; '.join(reasons) or 'no report'}",
                f"run `kage ready` on {owner}",
            )
        return owner

    def wait_until_ready(self, timeout_s: float) -> str:
        """Wait until `require_ready` succeeds, and return the owner."""
        return retry(self.require_ready, timeout_s, "the cluster to be healthy and ready")

    def switch_over(self, owner: str) -> None:
        """Start a switchover from `owner` to the other node."""
        argv = ("kage", "in-service", self._hierarchy, "--node", self._lab.peer_of(owner), "--no-wait")
        self._account.run(owner, shlex.join(argv))

    def wait_in_service(self, node: str, timeout_s: float) -> None:
        """Wait until `node` reports that it runs the hierarchy."""

        def require_running() -> None:
            _, view = self._status(node)
            local = view.nodes[node]
            if view.owner != node or local.phase != "running":
                reason = f" ({local.why_not})" if local.why_not else ""
                raise LabError(f"it is {local.phase} there{reason}", f"run `kage status` on {node}")

        retry(require_running, timeout_s, f"{self._hierarchy} to be in service on {node}")

    def _require_healthy(self, node: str) -> HierarchyView:
        status, view = self._status(node)
        hint = f"run `kage status` on {node}"
        if status.health is None:
            raise LabError(f"the agent on {node} does not report its health", hint)
        stale = [name for name in self._lab.nodes if name not in view.in_sync]
        if stale and any(resource.replicated for resource in view.resources):
            text = f"the mirror is not in sync on {' and '.join(stale)}"
            raise LabError(text, f"run `kage mirror status` on {node}")
        if status.health.state != HEALTHY:
            problems = "".join(f"; {problem_sentence(problem)}" for problem in status.health.problems)
            raise LabError(f"{node} reports the cluster as {status.health.state}{problems}", hint)
        return view

    def _status(self, node: str) -> tuple[StatusReport, HierarchyView]:
        status = self._query(node, "kage status --json", StatusReport)
        view = find_hierarchy(status, self._hierarchy)
        if (status.cluster, status.node) != (self._lab.service.cluster, node) or view is None:
            raise LabError(
                f"the instance of {node} runs {status.node} of the cluster {status.cluster}, but the lab "
                f"expects the cluster {self._lab.service.cluster} with the hierarchy {self._hierarchy}"
            )
        return status, view

    def _query[T](self, node: str, script: str, kind: type[T]) -> T:
        try:
            return decode_json(self._account.run(node, script), type=kind)
        except msgspec.DecodeError as error:
            text = f"cannot read the output of `{script}` on {node}: {error}"
            raise LabError(text, "use the same version of kage as the nodes") from error
