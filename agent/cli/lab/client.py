"""Control of the write probe on the lab's client instance."""

import base64
import inspect
import secrets
import shlex

import msgspec

from agent.cli.lab import write_probe
from agent.cli.lab.account import COMMAND_TIMEOUT_S, Account
from agent.cli.lab.errors import LabError, retry
from agent.cli.lab.outputs import CLIENT
from agent.cli.lab.report import Measurement
from agent.config.toml import host_port
from agent.decoding import decode_json
from agent.guided import outage_probe

MARKER_PREFIX = "/run/kage-lab-check."
START_TIMEOUT_S = 30.0
MAX_LIFETIME_S = 86_400.0  # SSM rejects an execution timeout of more than two days.

_LOADER = """
import sys, types
for name, source in {sources!r}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.main(sys.argv[1:])
"""


def probe_command(*arguments: object) -> str:
    """Return a shell command that runs `write_probe` on a host that has only Python."""
    sources = [
        (module.__name__, inspect.getsource(module)) for module in (host_port, outage_probe, write_probe)
    ]
    # The encoding hides the source from the shell, and from SSM's substitution of parameters.
    program = base64.b64encode(_LOADER.format(sources=sources).encode()).decode()
    return f"echo {program} | base64 -d | python3 -I - {shlex.join(map(str, arguments))}"


class RunningProbe:
    """One measurement on the client instance."""

    def __init__(self, account: Account, lifetime_s: float, grace_s: float) -> None:
        """Start the probe, and wait until the database has acknowledged its first write.

        The probe ends by itself after `lifetime_s`. `finish` waits up to `grace_s` for an outage to end.
        """
        self._account, self._grace_s = account, grace_s
        self._marker = MARKER_PREFIX + secrets.token_hex(8)
        service, lifetime_s = account.lab.service, min(lifetime_s, MAX_LIFETIME_S)
        account.run(CLIENT, f"touch {self._marker}")
        command = probe_command(service.address, service.port, self._marker, lifetime_s, grace_s)
        self._command_id = account.send(CLIENT, command, lifetime_s + grace_s + COMMAND_TIMEOUT_S)
        try:
            retry(lambda: account.run(CLIENT, f"test -s {self._marker}"), START_TIMEOUT_S, "the first write")
        except LabError:
            self.finish()  # This raises the probe's own error, which names the cause.
            raise

    def finish(self) -> Measurement:
        """Stop the probe, and return its measurement."""
        self._account.run(CLIENT, f"rm -f {self._marker}")
        output = self._account.collect(CLIENT, self._command_id, self._grace_s + COMMAND_TIMEOUT_S)
        try:
            return decode_json(output, type=Measurement)
        except msgspec.DecodeError as error:
            raise LabError(f"the client returned no measurement: {error}") from error


def cancel_probes(account: Account) -> None:
    """Stop every probe on the client instance, including those of a check that was killed."""
    account.run(CLIENT, f"rm -f {MARKER_PREFIX}*")
