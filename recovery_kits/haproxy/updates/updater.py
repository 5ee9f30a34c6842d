"""Keeps one HAProxy instance up to date, with the least disruptive means for each change.

Invariants:
- Backends and certificates change through the Runtime API. HAProxy is reloaded only for other changes, or if
  it refuses a command.
- A configuration that `haproxy -c` rejects is never loaded.
"""

import asyncio
import shutil
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime

from agent.config.schema.balancer_pools import Pool
from recovery_kits.contract import Finding, Tools
from recovery_kits.haproxy.certificates.selection import ListEntry
from recovery_kits.haproxy.certificates.store import CertificateSet, CertificateStore
from recovery_kits.haproxy.configuration import ProxyInstance
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.setup import ProxySetup, build_setup, modification_times
from recovery_kits.haproxy.updates import ReloadRequiredError
from recovery_kits.haproxy.updates.certificates import update_certificates
from recovery_kits.haproxy.updates.server_state import render_restart_state
from recovery_kits.haproxy.updates.servers import ServerUpdater


class ProxyUpdater:
    """Starts, updates and reloads HAProxy. Methods raise OSError, or CommandFailed if HAProxy fails."""

    def __init__(
        self, parameters: HaproxyParameters, instance: ProxyInstance, proxy: Proxy, tools: Tools
    ) -> None:
        self._parameters, self._instance, self._proxy, self._tools = parameters, instance, proxy, tools
        self._stored_certificates = tools.site.state_dir / "haproxy" / "certificates" / tools.tag
        source = parameters.certificates
        self._store = None if source is None else CertificateStore(source, self._stored_certificates)
        self._servers = ServerUpdater(proxy, parameters.reload_grace_ms / 1_000)
        self._built: tuple[object, ProxySetup] | None = None  # The last setup, with its inputs.
        self._applied: ProxySetup | None = None

    async def update(
        self,
        pool: Pool,
        rules: Mapping[str, bool],
        polled: Mapping[str, Mapping[str, str]],
        *,
        may_start: bool,
    ) -> bool:
        """Bring HAProxy up to date with `pool`, whose backends are resolved, and with the operator's files.

        `polled` has the last known state of each pool's backends, with which a restarted HAProxy begins.
        Return True if HAProxy was started or reloaded, either of which opens its ports.
        """
        certificates = await self._refresh_certificates()
        secrets = self._tools.secrets("haproxy")
        setup = await asyncio.to_thread(self._build, pool, rules, certificates, secrets)
        running = await self._proxy.running_fingerprint()
        if running == setup.fingerprint and await self._update_in_place(setup):
            return False
        if running is None and not may_start:
            return False
        self._applied = None
        if running is None:
            await self._proxy.start(setup, await asyncio.to_thread(render_restart_state, polled, setup.pools))
        else:
            await self._proxy.reload(setup)
        self._applied = setup
        return True

    async def reload_unchanged(self) -> None:
        """Reload HAProxy with the configuration that it is running, if that is known."""
        if self._applied is not None:
            await self._proxy.reload(self._applied)

    async def certificate_findings(self) -> list[Finding]:
        """Return the problems with the operator's certificates, without side effects."""
        if self._store is None:
            return []
        certificates = await asyncio.to_thread(self._store.inspect, datetime.now(UTC))
        return [finding for _, finding in certificates.problems]

    async def delete_certificates(self) -> None:
        """Delete this node's copies of the certificates and their private keys."""
        for directory in (self._stored_certificates, self._instance.certificates):
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    async def _update_in_place(self, setup: ProxySetup) -> bool:
        """Apply the backends and certificates of `setup` without a reload, and return whether that worked."""
        applied, self._applied = self._applied, None  # An interrupted update leaves the state unknown.
        try:
            if setup.certificates and (applied is None or applied.certificates != setup.certificates):
                await update_certificates(self._proxy, self._instance, setup.certificates)
            await self._servers.update(setup.pools)
        except ReloadRequiredError as error:
            self._tools.log(f"reloading HAProxy, because {error}")
            return False
        if setup is not applied:
            await self._proxy.record(setup)
        self._applied = setup
        return True

    async def _refresh_certificates(self) -> tuple[ListEntry, ...]:
        if self._store is None:
            if self._built is None:
                await self.delete_certificates()
            return ()
        certificates = await asyncio.to_thread(self._store.refresh, datetime.now(UTC))
        self._warn(certificates)
        if not certificates.entries:
            raise OSError("; ".join(finding.problem for _, finding in certificates.problems))
        return certificates.entries

    def _warn(self, certificates: CertificateSet) -> None:
        """Report the problems of this node's certificate files as conditions."""
        conditions, tag = self._tools.conditions, self._tools.tag

        def describe(kind: str) -> str:
            findings = (finding for event, finding in certificates.problems if event == kind)
            return " ".join(f"{tag}: {finding.problem}; {finding.remedy}." for finding in findings)

        if text := describe("certificate-rejected"):
            conditions.set("certificate-rejected", "certificates", text)
        else:
            conditions.clear("certificate-rejected", "certificates")
        if text := describe("certificate-expiring"):
            conditions.set("certificate-expiring", "certificates", text)
        else:
            conditions.clear("certificate-expiring", "certificates")

    def _build(
        self,
        pool: Pool,
        rules: Mapping[str, bool],
        certificates: tuple[ListEntry, ...],
        secrets: tuple[bytes, ...],
    ) -> ProxySetup:
        """Return the desired setup, which is rebuilt only if an input has changed. Performs disk I/O."""
        inputs = (pool, rules, certificates, secrets, modification_times(self._parameters))
        if self._built is None or self._built[0] != inputs:
            # The resolved pool lists its backends instead of naming an Auto Scaling group, so it would fail
            # validation together with `lifecycle_hook`. HAProxy's configuration does not use the hook.
            parameters = replace(self._parameters, pool=pool, lifecycle_hook=None)
            self._built = (
                inputs,
                build_setup(parameters, self._instance, secrets, rules, certificates=certificates),
            )
        return self._built[1]
