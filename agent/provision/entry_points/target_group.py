"""Finds and verifies the argument of `--target-group`."""

from agent.guided.steps import StepError
from agent.provision.entry_points.model import Call, EntryPoint, Nodes
from recovery_kits.target_group.health import parse_targets
from recovery_kits.target_group.kit import TargetGroupKit, TargetGroupParameters

# For each supported target type, the kit's key and a target that no group can contain.
_TYPES = {"instance": ("instances", "i-00000000000000000"), "ip": ("addresses", "192.0.2.1")}


def find_target_group(call: Call, nodes: Nodes, argument: str) -> EntryPoint:
    """Return the entry point for the target group that has the given name or ARN."""
    selector = {"TargetGroupArns" if argument.startswith("arn:") else "Names": [argument]}
    (group,) = call("elbv2", "DescribeTargetGroups", **selector)["TargetGroups"]
    arn, summary = group["TargetGroupArn"], f"target group {group['TargetGroupName']}"
    if group["TargetType"] not in _TYPES or group.get("VpcId") != nodes.vpc:
        hint = f"use a group in {nodes.vpc} whose target type is instance or ip"
        raise StepError(f"the {summary} cannot have the nodes as its targets", hint)
    key, absent = _TYPES[group["TargetType"]]
    instances = {node: str(interface.instance) for node, interface in nodes.interfaces.items()}
    ids = instances if key == "instances" else {node: node for node in instances}
    health = call("elbv2", "DescribeTargetHealth", TargetGroupArn=arn)
    registered = {
        (target.id, port)
        for port in {entry["Target"]["Port"] for entry in health["TargetHealthDescriptions"]}
        for target in parse_targets(health, port).values()
        if target.registered
    }
    targets, ports = {target for target, _ in registered}, {port for _, port in registered}
    serving = {ids[node] for node in nodes.serving}
    if others := targets - set(ids.values()) if targets & serving else targets:
        raise StepError(
            f"the {summary} leads to {', '.join(sorted(others))}, and may serve clients there",
            f"choose another group, or first make {nodes.describe_serving()} its only target",
        )
    if len(ports) > 1:
        raise StepError(f"the {summary} has targets on several ports", "use a separate group for each port")
    port = next(iter(ports), group["Port"])
    parameters = TargetGroupParameters(target_groups=(arn,), port=port, instances=tuple(instances.values()))
    return EntryPoint(
        summary=summary,
        identity={"kit": TargetGroupKit.kind, "target_groups": [arn]},
        # Only the next owner deregisters a node, so that deleting the resource leaves the clients served.
        settings={"port": port, key: list(ids.values()), "deregister_on_remove": False},
        permissions=TargetGroupKit.permissions(parameters),
        notes=[f"the standby {target} leaves the {summary}." for target in sorted(targets - serving)],
        probe=(
            "elbv2",
            "DeregisterTargets",
            {"TargetGroupArn": arn, "Targets": [{"Id": absent, "Port": port}]},
        ),
    )
