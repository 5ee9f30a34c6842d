"""What every installation has to do: check a file, run an agent, and tell of it."""

from __future__ import annotations

from tests.packaging.scratch import ScratchRoot
from tests.support.reset_guard import PROGRAM

# The other node isn't there. An agent that had to end its node would call this command.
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
# $1: kage; $2: the file's text. The agent is told to end, and does.
TRY = """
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


def works(root: ScratchRoot, kage: str = "kage") -> None:
    """Return if it does all that there; CommandFailed with what it said otherwise."""
    root.machine.run(*PROGRAM, "/dev/stdin", stdin=CONFIG)
    said = root.run(TRY, kage, CONFIG)
    assert "db-01: no findings" in said, said
    assert "\ntry  seen from db-01 at " in said, said
