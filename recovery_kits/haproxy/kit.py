"""The `haproxy` recovery kit: HAProxy runs on every node of a hierarchy but listens only on the active node.

Invariants:
- A takeover does not have to start HAProxy. On a standby it already runs and checks its backends, with its
  ports closed.
- `remove` returns only when all ports are closed. If that cannot be confirmed, HAProxy is killed.
- With `self_balancing`, a standby's ports stay open, but only for the owner's tunnel. See `gateways.gateway`.
- No change closes a connection before `reload_grace` has elapsed. See `updates.updater`.
- Unhealthy backends are not a failure of the load balancer, because a failover would not repair them.
"""

import asyncio
import re
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

from agent.core.model import Thing
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import (
    Check,
    CommandFailed,
    Finding,
    Kit,
    KitError,
    Permission,
    Same,
    ServesClients,
    Tools,
    WorksInPart,
)
from recovery_kits.haproxy import scale_in
from recovery_kits.haproxy.configuration import ProxyInstance
from recovery_kits.haproxy.configuration.health_check import check_findings
from recovery_kits.haproxy.forwarding.pool import PoolForwarding
from recovery_kits.haproxy.gateways.gateway import STANDBY, Gateway
from recovery_kits.haproxy.move_drain import MoveDrain
from recovery_kits.haproxy.node_defaults import with_node_defaults
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import PROGRAM, Proxy, scratch_directory
from recovery_kits.haproxy.raw_lines import rejected_entry
from recovery_kits.haproxy.runtime_state import VERBS, ServedPools
from recovery_kits.haproxy.setup import referenced_files, write_trial_config
from recovery_kits.haproxy.updates.updater import ProxyUpdater
from recovery_kits.linux.connections import Address
from recovery_kits.linux.exhaustion import is_resource_exhaustion
from recovery_kits.sdk.drains import DrainsClients
from recovery_kits.sdk.results import split_error

POLL_INTERVAL_S = 1.0  # The interval between polls of the backends' states and of the operator's files.
_BACKENDS_PER_INTERVAL, _MAX_INTERVALS = 1_000, 5  # More backends lengthen the interval, to limit CPU use.
# HAProxy is killed if it takes longer to respond while its ports are being switched. A quick check fails if
# it has not responded for twice as long.
RESPONSE_TIMEOUT_S = 2.0
_ALERT = re.compile(r"^\[ALERT\]\s+\(\d+\) : (?:config : )?(?:parsing \[.*?\] ?: )?(.*)$", re.MULTILINE)


class HaproxyKit(Kit[HaproxyParameters], ServesClients, DrainsClients):
    """Runs HAProxy as the load balancer for one pool and for the pools to which rules route requests."""

    kind = "haproxy"
    brings, looks_at = (), ()
    summary = "an HAProxy load balancer in front of a pool of backends"
    Parameters = HaproxyParameters

    def __init__(self, parameters: HaproxyParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        site = tools.site
        peers = {node: addresses[0] for node, addresses in site.nodes.items()}
        self._instance = ProxyInstance(
            site.runtime_dir / self.kind / tools.tag, tools.tag, site.cluster, peers
        )
        self._proxy = Proxy(self._instance, parameters.tcp_endpoints, tools)
        self.forwarding = PoolForwarding(parameters, self._proxy, tools)
        self._pools = ServedPools(
            parameters.pool, self._instance, self._proxy, tools, forward=self.forwarding.apply
        )
        effective, self._default_findings = with_node_defaults(parameters)
        self._updater = ProxyUpdater(effective, self._instance, self._proxy, tools)
        self._drain = MoveDrain(parameters, self._proxy, tools)
        self.gateway = Gateway(parameters, self._proxy, self._pools.monitors, tools)
        for finding in self._default_findings:
            tools.log(f"{finding.problem}; {finding.remedy}")

    @classmethod
    def touches(cls, parameters: HaproxyParameters) -> tuple[Thing, ...]:
        """Return the ports that this load balancer uses on each node, including any peer port."""
        peer_ports = [f"port {parameters.peer_port}"] if parameters.has_peers else []
        noun = "port" if parameters.tcp_endpoints else "UDP port"
        ports = [
            f"{noun} {bind.port}{'' if ip_address(bind.host).is_unspecified else f' of {bind.host}'}"
            for bind in parameters.listen
        ]
        return tuple(Thing(port, local=True) for port in (*ports, *peer_ports))

    @classmethod
    def permissions(cls, parameters: HaproxyParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions for backend discovery and scale-in, if any pool uses them."""
        uses_discovery = any(pool.settings.members_by is not None for pool in parameters.pool.with_others)
        describe_instances = Permission(why="FindMembers", actions=("ec2:DescribeInstances",))
        return (describe_instances, *scale_in.permissions(parameters)) if uses_discovery else ()

    @classmethod
    def notes(cls, parameters: HaproxyParameters) -> tuple[str, ...]:
        """Warn about classes without a queue, and about shared affinity cookies."""
        pool, notes, first = parameters.pool, list[str](), dict[str, str]()
        if pool.classes and pool.settings.requests_at_once is None:
            notes.append(
                f"the pool {pool.name} has no request queue, so its request classes are counted but not "
                "prioritized. Set max_concurrent_requests to enable the queue."
            )
        for served in pool.with_others:
            cookie = pool.cookie_of(served)
            if cookie and first.setdefault(cookie, served.name) != served.name:
                notes.append(
                    f"the pools {first[cookie]} and {served.name} both use the cookie {cookie}, so a client "
                    "of both loses its sessions unless the cookies differ in host or path. Rename one "
                    "application's cookie, and set affinity_cookie to the new name."
                )
        return tuple(notes)

    @classmethod
    def client_ports(cls, parameters: HaproxyParameters, address: Address) -> Sequence[int]:
        """Return the ports in `listen` that belong to `address` or to the wildcard of its IP version."""
        hosts = (address, type(address)(0))
        return [endpoint.port for endpoint in parameters.tcp_endpoints if ip_address(endpoint.host) in hosts]

    async def restore(self) -> None:
        """Open the load balancer's ports, after starting or reloading HAProxy if necessary.

        Raise `WorksInPart` if HAProxy serves clients but could not load the current configuration.
        """
        await self._kill_if_hung("restore")
        await self.forwarding.prepare()
        config_error = None
        try:
            await self._update("restore")
        except KitError as error:
            config_error = error  # HAProxy may still be running with its previous configuration.
        try:
            async with self._proxy.update_lock():
                opened = await self._proxy.open_ports()
        except OSError as error:
            raise config_error or self.error("restore", f"cannot open HAProxy's ports: {error}") from error
        if not opened:
            raise self.error("restore", "HAProxy did not open all of the ports in `listen`")
        await self.gateway.restore()
        await self.forwarding.restore()
        if config_error is not None:
            reason = f"HAProxy is still using its previous configuration: {config_error.reason}"
            raise WorksInPart(self.tools.tag, "restore", reason, output=config_error.output)

    @property
    def drain_timeout_s(self) -> float:
        """Return the longest time by which `drain` delays a planned stop."""
        return self._drain.drain_timeout_s

    @property
    def pause_timeout_s(self) -> float:
        """Return the longest time by which `pause` delays a planned stop."""
        return self._drain.pause_timeout_s

    async def drain(self) -> None:
        """Let the slow requests finish before a planned stop. See `move_drain`."""
        with self._as_kit_error("drain"):
            await self._drain.drain()

    async def pause(self, duration_s: float) -> None:
        """Delay new connections, and let the remaining requests finish."""
        with self._as_kit_error("drain"):
            await self._drain.pause(duration_s, self._replace_worker)

    async def end_drain(self) -> None:
        """Stop delaying new connections."""
        with self._as_kit_error("drain"):
            await self._drain.end()

    async def remove(self) -> None:
        """Close the ports and drop the remaining client connections. HAProxy keeps running as a standby.

        If the ports cannot be confirmed closed, kill HAProxy.
        """
        if await self.gateway.remove():
            return
        self._drain.report_unfinished()
        if not await self._close_ports():
            with self._as_kit_error("remove"):
                was_running = await self._proxy.has_processes()
            await self._kill("remove")
            if was_running:
                self.tools.report_forced_stop(
                    "HAProxy did not confirm that its ports were closed, so it was killed"
                )
        else:
            await self._kill_old_workers()
        try:
            await self._proxy.drop_clients()
        except (CommandFailed, OSError) as error:
            # This is not fatal: the connections time out, or break when the virtual IP address is removed.
            self.tools.log(f"cannot close the remaining client connections: {error}")
        await self.forwarding.remove()  # This is last, because forwarded connections stall from here on.

    async def force_remove(self) -> None:
        """Kill all HAProxy processes of this resource."""
        await self._kill("force-remove")
        self.gateway.step_down()
        self.forwarding.step_down()

    async def quick_check(self) -> Check:
        """Check that HAProxy responds on its admin socket and listens on all configured ports.

        An HAProxy that does not respond has failed, even if the agent's check timeout is longer. During
        a reload, its state is unknown instead, because a new worker responds only once it has initialized.
        """
        if self.gateway.role == STANDBY:
            return Check.failed("HAProxy serves only as a gateway of another node")
        # The polls usually reveal a freeze long before the next check. Their wait counts, so that HAProxy is
        # replaced within 15 s at the default check interval.
        timeout_s = max(2 * RESPONSE_TIMEOUT_S - self._proxy.waiting_s, RESPONSE_TIMEOUT_S / 2)
        try:
            if not await self._is_running(timeout_s):
                return Check.failed("HAProxy is not running")
        except OSError as error:
            if isinstance(error, TimeoutError) and self._proxy.is_reloading:
                return Check.unknown(f"HAProxy is still loading its configuration: {error}")
            health = Check.unknown if is_resource_exhaustion(error) else Check.failed
            return health(f"cannot query HAProxy on its admin socket: {error}")
        try:
            missing = sorted(map(str, await self._proxy.closed_ports()))
        except OSError as error:
            return Check.unknown(f"cannot determine whether HAProxy's ports are open: {error}")
        if missing:
            return Check.failed(f"HAProxy is not listening on {', '.join(missing)}")
        return await self.forwarding.quick_check()

    async def recover(self) -> None:
        """Reopen the ports. If that fails, kill HAProxy and start it again."""
        try:
            await self.restore()
        except WorksInPart:
            raise
        except KitError:
            await self._kill("recover")
            await self.restore()

    async def attend(self) -> None:
        """Keep the active HAProxy up to date until cancelled.

        Each iteration discovers the backends, applies changes to HAProxy, polls the backends, and completes
        the Auto Scaling lifecycle hooks of drained instances.
        """
        await self.gateway.restore()
        await self.forwarding.resume()
        hooks = self._pools.hooks(self.parameters.lifecycle_hook)
        while True:
            await self._discover_backends("attend")
            update_error = None
            try:
                await self._update("attend", may_start=False)
            except KitError as error:
                update_error = error  # The backends are still polled while HAProxy rejects a change.
            with self._as_kit_error("attend"):
                # If HAProxy has exited, the next quick check reports it.
                if await self._proxy.running_fingerprint() is not None:
                    await self._pools.poll(emit_events=True)
                    await self._pools.complete_hooks(hooks)
                    await self.gateway.dismiss_clients(self._replace_worker)
            if update_error is not None:
                raise update_error
            await self._wait_for_next_poll()

    async def stand_by(self) -> None:
        """Keep HAProxy running and up to date on a standby node, with its ports closed, until cancelled."""
        may_be_open = True  # A previous call may have been cancelled before it closed the ports.
        await self._kill_if_hung("stand-by")  # The agent calls this method again after a command timed out.
        await self.forwarding.stand_by()
        if self.gateway.is_enabled:
            await self._serve_as_gateway()
        elif self.gateway.role:  # Self-balancing has been switched off.
            await self._kill("stand-by")
            await self.gateway.withdraw()
        while True:
            await self._discover_backends("stand-by")
            may_be_open |= await self._update("stand-by")
            if may_be_open and not await self._close_ports():
                await self._kill("stand-by")
            else:
                with self._as_kit_error("stand-by"):
                    await self._pools.poll(emit_events=False)
            may_be_open = False
            await self._wait_for_next_poll()

    async def _serve_as_gateway(self) -> None:
        """Keep a standby's HAProxy up to date with its ports open, until cancelled."""
        await self.gateway.stand_by()
        while True:
            await self._discover_backends("stand-by")
            await self._update("stand-by")
            with self._as_kit_error("stand-by"):
                await self._pools.poll(emit_events=False)
                if await self._proxy.closed_ports():
                    async with self._proxy.update_lock():
                        await self._proxy.open_ports()
                await self.gateway.dismiss_clients(self._replace_worker)
            await self._wait_for_next_poll()

    async def withdraw(self) -> None:
        """Kill the standby HAProxy after the resource has been removed from this node's configuration."""
        await self._kill("withdraw")
        await self._updater.delete_certificates()
        await self._drain.withdraw()
        await self.forwarding.withdraw()
        await self.gateway.withdraw()
        # These few files are in memory. A thread could outlive a cancellation, and delete a successor's.
        shutil.rmtree(self._instance.directory, ignore_errors=True)

    async def validate(self) -> list[Finding]:
        """Check the HAProxy installation, configuration, certificates, lifecycle hook and discovery."""
        if await asyncio.to_thread(find_program, PROGRAM) is None:
            return [Finding("HAProxy is not installed", install_hint("haproxy"))]
        if (rejection := await self._check_config(self.parameters)) is not None:
            if self.parameters.raw and not rejection.key:  # Some of HAProxy's errors have no line number.
                other = await self._check_config(replace(self.parameters, raw=()))
                rejection = other or replace(rejection, key=("raw",))
            return [rejection]
        hooks = self._pools.hooks(self.parameters.lifecycle_hook).values()
        findings = [finding for hook in hooks for finding in await hook.findings()]
        findings += [finding for pool in self.parameters.pool.with_others for finding in check_findings(pool)]
        findings += await self._updater.certificate_findings()
        findings += await self.forwarding.findings()
        findings += await self.gateway.findings()
        findings += await asyncio.to_thread(self._drain.findings)
        return [*findings, *self._default_findings, *await self._pools.discovery_findings()]

    async def reach(self) -> Mapping[str, bool]:
        """Return whether each backend passed its last health check from this node."""
        try:
            backends = await self._pools.reach()
        except OSError as error:
            raise self.unanswered("reach", f"cannot query HAProxy on its admin socket: {error}") from error
        if backends is None:
            raise self.unanswered("reach", "HAProxy has not completed a health check of every backend yet")
        return backends

    def processes(self) -> Collection[int]:
        """Return the PID of HAProxy's worker process, so that its death triggers a check at once."""
        return () if self._proxy.last_worker is None else (self._proxy.last_worker,)

    def details(self) -> Mapping[str, Any]:
        """Return the statistics of the pools from the last poll of this node's HAProxy."""
        return self.gateway.extend_details(self._pools.details())

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """Start or end the draining of a backend, enable or disable a rule, or update a pool's placement."""
        if verb not in VERBS:
            return await super().control(verb, arguments)
        with self._as_kit_error(verb):
            return await self._pools.control(verb, arguments)

    async def relies_on(self) -> Sequence[Same]:
        """Return the HAProxy executable, certificates and error pages, which must match on every node."""
        program = await asyncio.to_thread(find_program, PROGRAM) or PROGRAM
        files = await asyncio.to_thread(lambda: list(referenced_files(self.parameters)))
        return (Same("program", program), *(Same("file", str(file)) for file in files))

    async def _check_config(self, parameters: HaproxyParameters) -> Finding | None:
        """Run `haproxy -c` on the configuration for `parameters`, and return its first error."""
        text = ""
        try:
            with self._as_kit_error("validate"), scratch_directory() as directory:
                text = await asyncio.to_thread(write_trial_config, parameters, self._instance, directory)
                await self._proxy.check_config(text.encode())
        except KitError as error:
            cause = error.__cause__
            index = rejected_entry(text, cause.output) if isinstance(cause, CommandFailed) else None
            return Finding(
                error.reason,
                "correct the setting in cluster.toml that HAProxy rejects; if the error names a missing "
                "file, create it",
                key=() if index is None else ("raw", index),
                output=error.output,
            )
        return None

    async def _update(self, action: str, *, may_start: bool = True) -> bool:
        """Bring HAProxy up to date. Return True if it was started or reloaded, which opens its ports."""
        with self._as_kit_error(action):
            async with self._proxy.update_lock():
                rules = await asyncio.to_thread(self._pools.rule_states)
                pool = await self._pools.resolved_pool()
                return await self._updater.update(
                    pool, rules, self._pools.backend_states(), may_start=may_start
                )

    async def _replace_worker(self) -> None:
        async with self._proxy.update_lock():
            await self._updater.reload_unchanged()

    async def _wait_for_next_poll(self) -> None:
        backends = sum(map(len, self._pools.backend_states().values()))
        await asyncio.sleep(POLL_INTERVAL_S * min(max(1, backends / _BACKENDS_PER_INTERVAL), _MAX_INTERVALS))

    async def _discover_backends(self, action: str) -> None:
        with self._as_kit_error(action):
            await self._pools.discover_backends()

    async def _is_running(self, timeout_s: float) -> bool:
        """Return whether HAProxy is running. Raise TimeoutError if it does not respond."""
        query = asyncio.create_task(self._proxy.running_fingerprint())
        try:
            # There are two waits, so that a pause of the agent itself cannot use up all of the time.
            for _ in range(2):
                if (await asyncio.wait([query], timeout=timeout_s / 2))[0]:
                    return query.result() is not None
            raise TimeoutError(f"no response within {self._proxy.waiting_s:.0f} s")
        finally:
            query.cancel()

    async def _kill_old_workers(self) -> None:
        try:
            await self._proxy.kill_old_workers()
        except OSError:
            await self._kill("remove")

    async def _kill_if_hung(self, action: str) -> None:
        try:
            await self._is_running(RESPONSE_TIMEOUT_S)
        except TimeoutError:
            await self._kill(action)
        except OSError:
            pass  # The next command to HAProxy reports this error.

    async def _close_ports(self) -> bool:
        """Close HAProxy's ports, and return whether they are known to be closed and to stay closed.

        Return False if HAProxy does not respond in time, or if a pending reload may reopen the ports.
        """
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return await self._proxy.is_config_loaded() and await self._proxy.close_ports()
        except OSError:
            return False

    async def _kill(self, action: str) -> None:
        with self._as_kit_error(action):
            await self._proxy.kill()

    @contextmanager
    def _as_kit_error(self, action: str) -> Iterator[None]:
        """Convert a failed command or an OSError in the block into a KitError for `action`."""
        try:
            yield
        except CommandFailed as error:
            reason, output = _describe_failure(error)
            raise self.error(action, reason, output=output) from error
        except OSError as error:
            missing = error.filename == PROGRAM
            raise self.error(action, f"cannot run or control HAProxy: {error}", missing=missing) from error


def _describe_failure(error: CommandFailed) -> tuple[str, str]:
    """Return the reason for a failed HAProxy command, and its first alert without the log prefixes."""
    alert = _ALERT.search(error.output)
    return ("HAProxy rejected its configuration", alert[1]) if alert else split_error(error)
