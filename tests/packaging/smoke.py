"""A smoke test for any installation: validate a configuration, start an agent and query its status."""

from tests.packaging.scratch import ScratchRoot
from tests.support.reset_guard import PROGRAM

# The second node does not exist. The self-fence command is /bin/false, so the agent cannot reset the host.
CONFIG = """
[cluster]
name = "try"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"

[self_fence]
command = ["/bin/false"]

[comm_path.first]
priority = 1
db-01 = "127.0.0.1"
db-02 = "127.0.0.2"
"""
# Arguments: $1 is the `kage` program and $2 the configuration text. The agent must exit cleanly on SIGTERM.
SMOKE_TEST_SCRIPT = """
kage=$1
"$kage" keygen
printf %s "$2" >/etc/kagemusha/cluster.toml
"$kage" check
"$kage" agent >/tmp/agent.log 2>&1 &
tries=0
until "$kage" status 2>/tmp/why; do
    tries=$((tries + 1))
    [ $tries -lt 50 ] && kill -0 $! || { cat /tmp/why /tmp/agent.log; exit 1; }
    sleep 0.2
done
kill $!
wait $! || { cat /tmp/agent.log; exit 1; }
"""


def run_smoke_test(root: ScratchRoot, kage: str = "kage") -> None:
    """Run the smoke test in `root`. Raise `CommandFailed` with the output if a step fails."""
    root.machine.run(*PROGRAM, "/dev/stdin", stdin=CONFIG)
    output = root.run(SMOKE_TEST_SCRIPT, kage, CONFIG)
    assert "db-01: no findings" in output, output
    assert "\ntry  seen from db-01 at " in output, output
