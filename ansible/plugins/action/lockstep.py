"""The action `lockstep`, which fails unless the hosts of the play run each task together.

The role checks the cluster, and then changes one node. Hosts that advance independently could all pass that
check before the first of them acts. Ansible has no variable that holds a play's strategy.
"""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

INDEPENDENT_STRATEGIES = ("free", "host_pinned")  # Suffixes, because Mitogen has variants of both.


class ActionModule(ActionBase):
    """The check of the play's strategy, which runs on the controller."""

    _requires_connection = False

    def run(self, tmp: None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return a failure if several hosts advance independently."""
        result = super().run(tmp, task_vars)
        strategy = self._templar.template(self._task.play.strategy)
        if strategy.endswith(INDEPENDENT_STRATEGIES) and len(task_vars["ansible_play_batch"]) > 1:
            message = (
                f"With the strategy {strategy}, several nodes could stop at once, so none was updated. "
                "Add `strategy: linear` to this play, or accept that with `-e kagemusha_allow_degraded=true`."
            )
            return {**result, "failed": True, "msg": message}
        return {**result, "changed": False}
