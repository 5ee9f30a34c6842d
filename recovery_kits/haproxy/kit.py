"""A load balancer that runs on every node of its hierarchy, and takes connections where it is in service.

Invariants:
- a takeover starts nothing: on a standby HAProxy runs, checks its members, and has its ports closed;
- `remove` returns only when no port is open, and HAProxy is ended where that can't be told;
- a change in the file or in a certificate replaces HAProxy's workers, which have a minute for the connections
  that are open, and what HAProxy refuses changes nothing;
- members that don't answer are no failure of the balancer: another node would find the same.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

from agent.core.model import Thing
from agent.system.programs import find_program
from recovery_kits.contract import (
    Check,
    CommandFailed,
    Finding,
    Kit,
    KitError,
    Permission,
    Same,
    Tools,
    WorksInPart,
)
from recovery_kits.haproxy import scale_in
from recovery_kits.haproxy.configuration import ProxyPlace, write
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import PROGRAM, Proxy
from recovery_kits.haproxy.runtime_state import VERBS, ServedPools
from recovery_kits.haproxy.setup import ProxySetup, files_of, setup_of
from recovery_kits.linux.exhaustion import is_shortage

LOOK_S = 1.0  # at members, and for a new certificate or page
ANSWERS_WITHIN_S = 2.0  # to an order, before it is ended
_TRY_OUT = f'printf %s "$1" | {PROGRAM} -c -L "$2" -f /dev/stdin'  # no disk that could hang
_ALERT = re.compile(r"^\[ALERT\]\s+\(\d+\) : (?:config : )?(?:parsing \[.*?\] ?: )?(.*)$", re.MULTILINE)


class HaproxyKit(Kit[HaproxyParameters]):
    """HAProxy for one pool, and for those to which rules send requests."""

    kind = "haproxy"
    brings, looks_at = (), ()
    summary = "a load balancer: HAProxy, in front of a pool of members"
    Parameters = HaproxyParameters

    def __init__(self, parameters: HaproxyParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        site = tools.site
        peers = {node: addresses[0] for node, addresses in site.nodes.items()}
        self._place = ProxyPlace(site.runtime_dir / self.kind / tools.tag, tools.tag, site.cluster, peers)
        self._proxy = Proxy(self._place, parameters.listen, tools)
        self._pools = ServedPools(parameters.pool, self._place, self._proxy, tools)

    @classmethod
    def touches(cls, parameters: HaproxyParameters) -> tuple[Thing, ...]:
        """The ports."""
        own = [f"port {parameters.peer_port}"] if parameters.has_peers else []
        ports = [
            f"port {each.port}{'' if ip_address(each.host).is_unspecified else f' of {each.host}'}"
            for each in parameters.listen
        ]
        return tuple(Thing(each, local=True) for each in (*ports, *own))

    @classmethod
    def permissions(cls, parameters: HaproxyParameters) -> tuple[Permission, ...]:
        """AWS is asked about members alone."""
        asks = any(each.settings.members_by is not None for each in parameters.pool.with_others)
        find = Permission(why="FindMembers", actions=("ec2:DescribeInstances",))
        return (find, *scale_in.permissions(parameters)) if asks else ()

    @classmethod
    def notes(cls, parameters: HaproxyParameters) -> tuple[str, ...]:
        """Classes are for requests that wait, above all."""
        pool = parameters.pool
        if not pool.classes or pool.settings.requests_at_once is not None:
            return ()
        return (f"no request waits for {pool.name}, so its classes are only counted: set requests_at_once",)

    async def restore(self) -> None:
        """Open the ports; HAProxy runs already, as a rule."""
        await self._end_if_it_hangs()
        refused = None
        try:
            await self._bring_up_to_date("restore")
        except KitError as problem:
            refused = problem  # perhaps it runs by what it had before
        try:
            opened = await self._proxy.open()
        except OSError as problem:
            raise refused or self.error("restore", f"HAProxy can't open its ports: {problem}") from problem
        if not opened:
            raise self.error("restore", "HAProxy hasn't opened its ports")
        if refused is not None:
            why = f"keeps its previous configuration: {refused.reason}"
            raise WorksInPart(self.tools.tag, "restore", why)

    async def remove(self) -> None:
        """Close the ports, and end the connections that are left. HAProxy goes on, as on every standby."""
        if not await self._closes():
            await self._end("remove")
        try:
            await self._proxy.drop_clients()
        except (CommandFailed, OSError) as problem:  # they end with the address, or by themselves
            self.tools.log(f"open connections couldn't be closed: {problem}")

    async def force_remove(self) -> None:
        """End HAProxy."""
        await self._end("force-remove")

    async def quick_check(self) -> Check:
        """Whether HAProxy answers and has its ports open.

        Waits for that as long as it takes: the agent's time limit is what tells a hang.
        """
        try:
            if await self._proxy.mark() is None:
                return Check.failed("HAProxy doesn't run")
        except OSError as problem:
            health = Check.unknown if is_shortage(problem) else Check.failed
            return health(f"HAProxy can't be asked: {problem}")
        try:
            missing = sorted(map(str, await self._proxy.missing()))
        except OSError as problem:
            return Check.unknown(f"it is unknown which ports are open: {problem}")
        return Check.failed(f"HAProxy doesn't listen on {', '.join(missing)}") if missing else Check.ok()

    async def recover(self) -> None:
        """Open the ports again; if that isn't enough, start it anew."""
        try:
            await self.restore()
        except WorksInPart:
            raise
        except KitError:
            await self._end("recover")
            await self.restore()

    async def attend(self) -> None:
        """Take up what changes: the file's parameters, certificates, pages; let drained members go."""
        hooks = self._pools.hooks(self.parameters.lifecycle_hook)
        while True:
            await self._find("attend")
            wanted, present = await self._compare("attend")
            if present is not None:  # one that has ended is found by the next check
                with self._explained("attend"):
                    await self._pools.look(tell=True)
                    await self._pools.let_go(hooks)
                if present != wanted.mark:  # last: while HAProxy refuses it, members are watched all the same
                    await self._reload("attend", wanted)
                    continue  # its new workers know nothing of what was found at run time
            await asyncio.sleep(LOOK_S)

    async def stand_by(self) -> None:
        """The same with closed ports; HAProxy is started if it doesn't run."""
        opened = True  # perhaps: an earlier one was cut short
        while True:
            await self._find("stand-by")
            opened |= await self._bring_up_to_date("stand-by")
            if opened and not await self._closes():
                await self._end("stand-by")
            else:
                with self._explained("stand-by"):
                    await self._pools.look(tell=False)
            opened = False
            await asyncio.sleep(LOOK_S)

    async def withdraw(self) -> None:
        """End HAProxy, which stood by with closed ports."""
        await self._end("withdraw")

    async def validate(self) -> list[Finding]:
        """HAProxy is here, and takes its configuration; the lifecycle hook is there."""
        if find_program(PROGRAM) is None:
            return [Finding("haproxy isn't installed", "apt-get install haproxy")]
        try:
            await self._try_out(
                "validate", write(self.parameters, self._place, mark="none", with_files=False)
            )
        except KitError as problem:
            return [Finding(problem.reason, "correct it in cluster.toml, or make what is missing")]
        hooks = self._pools.hooks(self.parameters.lifecycle_hook).values()
        return [finding for hook in hooks for finding in await hook.findings()]

    async def reach(self) -> Mapping[str, bool]:
        """Which members answer this node."""
        try:
            members = await self._pools.reach()
        except OSError as problem:
            raise self.unanswered("reach", f"HAProxy can't be asked: {problem}") from problem
        if members is None:
            raise self.unanswered("reach", "HAProxy hasn't checked all members yet")
        return members

    def details(self) -> Mapping[str, Any]:
        """The pools, as this node's HAProxy saw them last."""
        return self._pools.details()

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """Drain a member, or end that; switch a rule."""
        if verb not in VERBS:
            return await super().control(verb, arguments)
        with self._explained(verb):
            return await self._pools.control(verb, arguments)

    async def relies_on(self) -> Sequence[Same]:
        """The program, and what it reads."""
        program = find_program(PROGRAM) or PROGRAM
        files = await asyncio.to_thread(lambda: list(files_of(self.parameters)))
        return (Same("program", program), *(Same("file", str(each)) for each in files))

    async def _bring_up_to_date(self, action: str) -> bool:
        """Have HAProxy run by what the file says; True: it was started or reloaded, so its ports are open."""
        wanted, present = await self._compare(action)
        if present == wanted.mark:
            return False
        if present is not None:
            await self._reload(action, wanted)
            return True
        with self._explained(action):
            await self._proxy.start(wanted)
        return True

    async def _find(self, action: str) -> None:
        with self._explained(action):
            await self._pools.find()

    async def _compare(self, action: str) -> tuple[ProxySetup, str | None]:
        """What HAProxy is to run by, and the mark of what it runs by; None: it doesn't run."""
        with self._explained(action):
            secrets = self.tools.secrets(self.kind)
            rules = await asyncio.to_thread(self._pools.rules)
            listed = await self._pools.listed()  # it names no group, and HAProxy knows of no hook
            parameters = replace(self.parameters, pool=listed, lifecycle_hook=None)
            wanted = await asyncio.to_thread(setup_of, parameters, self._place, secrets, rules)
            return wanted, await self._proxy.mark()

    async def _reload(self, action: str, setup: ProxySetup) -> None:
        with self._explained(action):
            await self._proxy.prepare(setup)
        await self._try_out(action, setup.text)
        with self._explained(action):
            await self._proxy.reload(setup)

    async def _end_if_it_hangs(self) -> None:
        try:
            async with asyncio.timeout(ANSWERS_WITHIN_S):
                await self._proxy.mark()
        except TimeoutError:
            await self._end("restore")
        except OSError:
            pass  # whoever asks next says what is wrong

    async def _closes(self) -> bool:
        """Close the ports; False: nobody can tell, or HAProxy may be about to open them again."""
        try:
            async with asyncio.timeout(ANSWERS_WITHIN_S):
                return await self._proxy.is_settled() and await self._proxy.close()
        except OSError:
            return False

    async def _end(self, action: str) -> None:
        with self._explained(action):
            await self._proxy.end()

    async def _try_out(self, action: str, text: str) -> None:
        """Raises KitError with what HAProxy has against it."""
        with self._explained(action):
            await self.tools.run("sh", "-c", _TRY_OUT, "sh", text, self.tools.node)

    @contextmanager
    def _explained(self, action: str) -> Iterator[None]:
        """Raises KitError in the place of what HAProxy and this machine say."""
        try:
            yield
        except CommandFailed as problem:
            raise self.error(action, _refusal(problem)) from problem
        except OSError as problem:
            missing = problem.filename == PROGRAM
            raise self.error(action, f"HAProxy can't be run: {problem}", missing=missing) from problem


def _refusal(problem: CommandFailed) -> str:
    """The first thing that HAProxy names, without its own prefixes."""
    found = _ALERT.search(problem.output)
    return f"HAProxy refuses its configuration: {found[1]}" if found else str(problem)
