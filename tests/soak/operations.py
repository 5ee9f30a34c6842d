"""The operations of a schedule. Each acts on one node, and has its function's name with hyphens."""

import math
import re
import time
from collections.abc import Callable
from functools import partial

from tests.aws_server import Rule
from tests.machines import cloud
from tests.machines.reference import NODES
from tests.soak.administrator import Administrator, wait_for
from tests.soak.deployment import (
    ADDRESSES,
    CLUSTER,
    DATABASE_PACKAGE,
    INSTALL,
    PROTECT,
    SERVICE,
    SETTINGS,
    WEBHOOK,
)
from tests.soak.history import Promise
from tests.soak.hosts import TIMEOUT_S
from tests.systemd.test_guarded_units import DATABASE
from tests.systemd.test_guided_setup import CONFIG

UNIT_STOP_TIMEOUT_S = 90.0  # systemd's default.
RESTORE_TIMEOUT_S = 300.0
ARBITER_DETECTION_S = 35.0  # The manual says that a plan can miss an arbiter outage of the last 30 s.
# Without a standby, an account check (45 s) and the probes after it (20 s) take longer than a takeover may.
DRIFT_MARGIN_S = 15.0
ROLE_KEYS = "ASIA*"  # The temporary credentials of the nodes, but not those of the test.
SHUTDOWN_MARK = "/root/shut-down"
MARK_SHUTDOWN = (  # This unit stops after the agent.
    f"rm -f {SHUTDOWN_MARK}; systemd-run --remain-after-exit --property Before=kagemusha.service "
    f"--property 'ExecStop=/bin/dd if=/dev/null of={SHUTDOWN_MARK} conv=fsync' true"
)

Operation = Callable[[Administrator, str], None]
WORK: dict[str, Operation] = {}  # Planned work.
DEFECTS: dict[str, Operation] = {}  # Latent defects, which last for the step and excuse no downtime.
DAMAGES: dict[str, Operation] = {}  # The defects that keep the standby from running the service.
FAULTS: dict[str, Operation] = {}  # Faults that may interrupt the service.


def _register(table: dict[str, Operation], operation: Operation) -> Operation:
    table[operation.__name__.replace("_", "-")] = operation
    return operation


work, defect, damage, fault = (partial(_register, table) for table in (WORK, DEFECTS, DAMAGES, FAULTS))


@work
def inspect(admin: Administrator, node: str) -> None:
    for arguments in ("status", "events", "logs", f"explain {SERVICE}", "ready", "report"):
        admin.run(node, f"kage {arguments}")
    for arguments in ("console", "doctor"):  # The cluster has no console, and is no production system.
        admin.run(node, f"kage {arguments}", may_fail=True)


def _switchover_command(admin: Administrator) -> str:
    """Return the command for a switchover. It names a damaged standby, which the agent would not choose."""
    return f"kage switchover {SERVICE}" + f" --node {admin.standby}" * bool(admin.rollback_s)


@work
def switchover(admin: Administrator, node: str) -> None:
    admin.plan(node, f"switchover {SERVICE} --node {admin.standby}")
    admin.move(node, _switchover_command(admin), admin.standby)


@work
def interrupt_switchover(admin: Administrator, node: str) -> None:
    admin.plan(node, f"switchover {SERVICE} --node {admin.standby}")
    admin.interrupt(node, _switchover_command(admin), "TERM")


@work
def restart(admin: Administrator, node: str) -> None:
    admin.announce(admin.limits.restart_s)
    before = admin.client.identify(admin.owner)
    command = admin.run(node, f"kage restart {SERVICE}")
    admin.expect(command, "the process is new", lambda: admin.client.identify(admin.owner) != before)
    admin.expect_server(command, admin.owner)


@work
def interrupt_restart(admin: Administrator, node: str) -> None:
    admin.announce(admin.limits.restart_s)
    admin.interrupt(node, f"kage restart {SERVICE}", "KILL")


@work
def stop_and_start(admin: Administrator, node: str) -> None:
    admin.announce(math.inf)
    admin.expect_server(admin.run(node, f"kage stop {SERVICE}"), "")
    admin.expect_server(admin.complete(node, f"kage start {SERVICE} --node {node}"), node)


@work
def maintain_service(admin: Administrator, node: str) -> None:
    command = admin.run(node, f"kage maintenance on {SERVICE}")
    admin.expect(command, "maintenance is on", lambda: admin.read_status(node).in_maintenance)
    restart_database_unit(admin, admin.owner)
    command = admin.complete(node, f"kage maintenance off {SERVICE}")
    admin.expect(command, "maintenance is off", lambda: not admin.read_status(node).in_maintenance)


@work
def maintain_node(admin: Administrator, node: str) -> None:
    admin.plan(node, f"switchover {SERVICE} --node {admin.standby}")
    admin.move(node, f"kage maintenance on {admin.owner} --move", admin.standby)
    # After a failed move, the node also stays in maintenance, and would repeat the move in a later step.
    admin.complete(node, f"kage maintenance off {admin.owner}")


def _edit_webhook(admin: Administrator, node: str) -> str:
    """Write a configuration with another path of the webhook, and return the changed text."""
    change = f":{WEBHOOK[1]}/{admin.history.now():.0f}"
    admin.run(node, f"sed 's,:{WEBHOOK[1]}/[0-9]*,{change},' {CONFIG} >/root/new.toml")
    return change


@work
def apply_config(admin: Administrator, node: str) -> None:
    change = _edit_webhook(admin, node)
    command = admin.run(node, "kage config apply /root/new.toml")
    hosts, find = NODES if admin.is_undisturbed else [node], f"grep {change} {CONFIG}"
    admin.expect(
        command, "the file has changed", lambda: not any(admin.run(host, find).code for host in hosts)
    )


@work
def interrupt_apply_config(admin: Administrator, node: str) -> None:
    written = f"grep -q {_edit_webhook(admin, node)} {CONFIG}"
    wait = f"while kill -0 $! && ! {written}; do sleep 0.05; done"
    admin.run(node, f"kage config apply /root/new.toml & {wait}; kill -KILL $!", may_fail=True)


def _restart_outside_cluster(admin: Administrator, node: str, command: str) -> None:
    admin.announce(admin.limits.restart_s if node == admin.owner else 0)
    admin.run(node, command)
    time.sleep(admin.limits.request_s)  # An instance on the standby needs this time to respond.


@work
def restart_application_unit(admin: Administrator, node: str) -> None:
    _restart_outside_cluster(admin, node, f"systemctl restart {SERVICE}")


@work
def restart_database_unit(admin: Administrator, node: str) -> None:
    _restart_outside_cluster(admin, node, "systemctl restart postgresql")


@work
def upgrade_database(admin: Administrator, node: str) -> None:
    _restart_outside_cluster(admin, node, f"dpkg --install {DATABASE_PACKAGE}")


@work
def reload_units(admin: Administrator, node: str) -> None:
    admin.run(
        node,
        f"systemctl daemon-reexec; systemctl reload kagemusha; systemctl try-reload-or-restart {DATABASE}",
    )


@work
def upgrade_agent(admin: Administrator, node: str) -> None:
    if admin.complete(node, INSTALL).code:
        admin.pending.append((node, "systemctl start kagemusha"))


@work
def restart_agent(admin: Administrator, node: str) -> None:
    admin.run(node, "systemctl restart kagemusha")


@work
def restart_both_agents(admin: Administrator, node: str) -> None:
    order = sorted(NODES, key=lambda name: name != node)
    for target in order:
        admin.run(target, "systemctl stop kagemusha")
    for target in order:
        admin.complete(target, "systemctl start kagemusha")


def _reboot(admin: Administrator, node: str) -> None:
    admin.announce_lost_replica()
    admin.power.expected.add(node)
    admin.run(node, MARK_SHUTDOWN)
    command = admin.run(node, "systemctl --no-block reboot")
    wait_for(lambda: node not in admin.power.expected - admin.power.disconnected, TIMEOUT_S)
    # A reset during the shutdown looks like the reboot, but loses the end of the shutdown.
    admin.expect(command, "the shutdown was orderly", lambda: not admin.run(node, f"rm {SHUTDOWN_MARK}").code)


@work
def reboot(admin: Administrator, node: str) -> None:
    if not admin.plan(node, f"leave {node}") or (node == admin.owner and admin.run(node, "kage ready").code):
        admin.announce(math.inf, "a warning")
    _reboot(admin, node)


@work
def leave_and_reboot(admin: Administrator, node: str) -> None:
    admin.plan(node, f"leave {node}")
    if admin.move(
        node, "kage leave --require-handover", admin.standby if node == admin.owner else admin.owner
    ):
        _reboot(admin, node)
    elif admin.is_racing:  # A node that has left takes nothing over until its agent restarts.
        admin.pending.append((node, "systemctl restart kagemusha"))


def _reprotect(admin: Administrator, node: str, *, is_interrupted: bool) -> None:
    def run(host: str, arguments: str) -> bool:
        text = f"{admin.hosts.guided_kage} {arguments}"
        if is_interrupted:
            admin.announce(admin.limits.restart_s)
            admin.interrupt(host, text, "KILL")
        command = admin.complete(host, text)
        estimate = re.search(r"Expect about (\d+) s", command.output)
        admin.announce(float(estimate[1]) if estimate else admin.limits.restart_s, "the plan")
        admin.expect_server(command, admin.owner)
        return command.code == 0

    # Only a local command knows that a container's shared directory stands in for a mirror.
    if run(node if admin.hosts.has_mirror else admin.owner, f"unprotect {SERVICE} --keep-address --yes"):
        admin.client.read()
        for host in NODES:
            admin.run(host, admin.hosts.erase_disk)
        run(admin.owner, PROTECT)


@work
def reprotect(admin: Administrator, node: str) -> None:
    _reprotect(admin, node, is_interrupted=False)


@work
def interrupt_reprotect(admin: Administrator, node: str) -> None:
    _reprotect(admin, node, is_interrupted=True)


@defect
@damage
def mask_standby_unit(admin: Administrator, _node: str) -> None:
    # systemctl does not mask a unit whose file is in /etc, but this directory takes precedence over it.
    link = f"/etc/systemd/system.control/{SERVICE}.service"
    _damage_standby(admin, f"mkdir -p {link.rpartition('/')[0]}; ln -s /dev/null {link}", f"rm {link}")


@defect
@damage
def break_standby_program(admin: Administrator, _node: str) -> None:
    program = f"/usr/local/bin/{SERVICE}"
    _damage_standby(
        admin,
        f"sed -i '/^if __name__/i raise SystemExit(1)' {program}",
        f"sed -i '/^raise SystemExit/d' {program}",
    )
    admin.rollback_s = admin.limits.detection_s


@defect
@damage
def break_standby_database(admin: Administrator, _node: str) -> None:
    file = "$(echo /etc/postgresql/*/main)/conf.d/mistyped.conf"
    _damage_standby(admin, f"echo 'mistyped = 1' >{file}", f"rm {file}")
    admin.rollback_s = admin.limits.detection_s


def _damage_standby(admin: Administrator, command: str, repair: str) -> None:
    """Change the standby just before the step, so that no periodic check has seen the change."""
    apply = "; systemctl daemon-reload; sync --file-system /"
    admin.run(admin.standby, command + apply)
    admin.pending.append((admin.standby, repair + apply))


@defect
@damage
def edit_standby_settings(admin: Administrator, _node: str) -> None:
    admin.rollback_s = RESTORE_TIMEOUT_S  # A refused connection does not end a start early.
    edit = f"echo LISTEN={{}} >{SETTINGS}; sync {SETTINGS}"
    admin.run(admin.standby, edit.format("127.0.0.1"))
    admin.pending.append((admin.standby, f"{edit.format('0.0.0.0')}; systemctl try-restart {SERVICE}"))


@defect
def mistype_config(admin: Administrator, node: str) -> None:
    admin.run(node, f"sed -i '/^preset/a mistyped = 1' {CONFIG}; sync {CONFIG}")
    admin.pending.append((node, f"sed -i /^mistyped/d {CONFIG}; sync {CONFIG}; systemctl reload kagemusha"))


@defect
def untag_route_table(admin: Administrator, _node: str) -> None:
    account, tags = admin.hosts.cloud, [{"Key": f"kagemusha-{CLUSTER}", "Value": "vip"}]
    call = partial(account.call, "ec2", Resources=account.world().route_tables[:1], Tags=tags)
    call("delete_tags")
    admin.repairs.callback(call, "create_tags")


@defect
def lose_arbiter(admin: Administrator, _node: str) -> None:
    admin.hosts.cloud.set_faults(Rule(operation="dynamodb:*", fault="error"))
    admin.repairs.callback(admin.hosts.cloud.set_faults)
    time.sleep(ARBITER_DETECTION_S)


@defect
def throttle_ec2(admin: Administrator, _node: str) -> None:
    admin.hosts.cloud.set_faults(Rule(operation="ec2:*", key=ROLE_KEYS, fault="error"))
    admin.repairs.callback(admin.hosts.cloud.set_faults)


@defect
def partition(admin: Administrator, _node: str) -> None:
    admin.announce_lost_replica()
    admin.hosts.network.partition(*NODES)
    admin.repairs.callback(admin.hosts.network.heal)
    admin.await_reaction()


def _lose_node(admin: Administrator, node: str, inject: Callable[[], object]) -> None:
    """Inject the loss of a node, and expect a takeover if `kage ready` has just promised one."""
    is_ready = node == admin.owner and not admin.is_racing and admin.run(node, "kage ready").code == 0
    if node != admin.owner:
        admin.announce_lost_replica()
    inject()
    if is_ready:
        now = admin.history.now()
        admin.await_promise(
            Promise(now, now + admin.limits.takeover_s, "takeover", "kage ready", admin.standby)
        )
    else:
        admin.await_reaction()


@fault
def cut_power(admin: Administrator, node: str) -> None:
    admin.repairs.callback(admin.power.disconnected.clear)
    _lose_node(admin, node, lambda: admin.power.cut(node))


@fault
def cut_all_power(admin: Administrator, node: str) -> None:
    admin.repairs.callback(admin.power.disconnected.clear)
    for target in sorted(NODES, key=lambda name: name != node):
        admin.power.cut(target)
    time.sleep(admin.dead_after_s)


@fault
def isolate(admin: Administrator, node: str) -> None:
    """Cut a node off from its peer and from AWS, but not from the client, which would see a split-brain."""
    others = "{ " + ", ".join({cloud.ADDRESS, *ADDRESSES.values()} - {ADDRESSES[node]}) + " }"
    own = ADDRESSES[node]
    rules = f"ip saddr {own} ip daddr {others} drop; ip saddr {others} ip daddr {own} drop"
    table = f"table ip isolation {{ chain drops {{ type filter hook prerouting priority 0; {rules}; }}; }}"
    admin.repairs.callback(admin.hosts.vpc.run, "nft", "delete table ip isolation")
    _lose_node(admin, node, lambda: admin.hosts.vpc.run("nft", table))


def _break(admin: Administrator, node: str, command: str) -> None:
    admin.run(node, command)
    admin.await_reaction()


@fault
def kill_agent(admin: Administrator, node: str) -> None:
    _break(admin, node, "systemctl kill --kill-who=main --signal=KILL kagemusha")


@fault
def freeze_agent(admin: Administrator, node: str) -> None:
    _break(admin, node, "systemctl kill --kill-who=main --signal=STOP kagemusha")


@fault
def kill_application(admin: Administrator, _node: str) -> None:
    _break(admin, admin.owner, f"systemctl kill --signal=KILL {SERVICE}")


@fault
def freeze_application(admin: Administrator, _node: str) -> None:
    script = f"systemctl kill --signal=STOP {SERVICE}; systemctl show --property ActiveState {SERVICE}"
    if "deactivating" in admin.run(admin.owner, script).output:  # A slow stop is still planned work.
        admin.announce(UNIT_STOP_TIMEOUT_S, "the unit")
    admin.await_reaction()


@fault
def kill_database(admin: Administrator, _node: str) -> None:
    _break(admin, admin.owner, f"systemctl kill --signal=KILL {DATABASE}")


@fault
def stop_database_unit(admin: Administrator, _node: str) -> None:
    _break(admin, admin.owner, "systemctl stop postgresql")


@fault
def delete_routes(admin: Administrator, _node: str) -> None:
    account = admin.hosts.cloud
    destination = account.world().destination
    for table in account.call("ec2", "describe_route_tables")["RouteTables"]:
        if any(route.get("DestinationCidrBlock") == destination for route in table["Routes"]):
            account.call(
                "ec2", "delete_route", RouteTableId=table["RouteTableId"], DestinationCidrBlock=destination
            )
    admin.await_reaction()


@fault
def enable_source_check(admin: Administrator, node: str) -> None:
    account = admin.hosts.cloud
    interface = account.world().node(node).interfaces[0].id
    modify = partial(account.call, "ec2", "modify_network_interface_attribute", NetworkInterfaceId=interface)
    modify(SourceDestCheck={"Value": True})
    admin.repairs.callback(modify, SourceDestCheck={"Value": False})
    admin.await_reaction()
    wait_for(lambda: admin.client.is_served, DRIFT_MARGIN_S)


OPERATIONS = WORK | DEFECTS | FAULTS
MOVES = ("switchover", "interrupt-switchover", "maintain-node", "leave-and-reboot")
# These are not mixed with faults, because the service is unprotected meanwhile.
UNPROTECTING = ("reprotect", "interrupt-reprotect")
