"""Patches that make a terminating Auto Scaling instance wait for its lifecycle hooks.

Unpatched moto terminates the instance immediately. The patched hooks never time out. The patches apply to the
whole process and were written against moto 5.2.
"""

from collections.abc import Iterator
from typing import Any

from moto.autoscaling.exceptions import ValidationError
from moto.autoscaling.models import AutoScalingBackend, TerminateInstanceActivity
from moto.autoscaling.responses import AutoScalingResponse
from moto.core.responses import EmptyResult

TERMINATING = "autoscaling:EC2_INSTANCE_TERMINATING"


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute name and the replacement for each moto patch."""
    yield AutoScalingBackend, "terminate_instance", _terminate
    yield AutoScalingResponse, "complete_lifecycle_action", _complete


def _terminate(backend: Any, instance_id: str, should_decrement: bool) -> Any:
    group, state = _find(backend, instance_id)
    hooks = backend.describe_lifecycle_hooks(group.name)
    state.lifecycle_state = "Terminating:Wait"
    state.waits_for = {hook.name for hook in hooks if hook.lifecycle_transition == TERMINATING}
    state.instance.autoscaling_group, size = group, group.desired_capacity
    group.desired_capacity -= should_decrement
    _terminate_if_no_hook_pending(backend, instance_id)
    return TerminateInstanceActivity(state.instance, size)


def _complete(response: Any) -> Any:
    backend, instance_id = response.autoscaling_backend, response._get_param("InstanceId")
    _, state = _find(backend, instance_id)
    if (hook := response._get_param("LifecycleHookName")) not in getattr(state, "waits_for", ()):
        raise ValidationError(f"No active Lifecycle Action found with instance ID {instance_id}")
    should_continue = response._get_param("LifecycleActionResult") == "CONTINUE"
    state.waits_for = state.waits_for - {hook} if should_continue else set()
    _terminate_if_no_hook_pending(backend, instance_id)
    return EmptyResult()


def _terminate_if_no_hook_pending(backend: Any, instance_id: str) -> None:
    group, state = _find(backend, instance_id)
    if not state.waits_for:
        group.instance_states.remove(state)
        backend.ec2_backend.terminate_instances([instance_id])


def _find(backend: Any, instance_id: str) -> tuple[Any, Any]:
    for group in backend.autoscaling_groups.values():
        for state in group.instance_states:
            if state.instance.id == instance_id:
                return group, state
    raise ValidationError(f"Instance Id not found - No managed instance found for instance ID: {instance_id}")
