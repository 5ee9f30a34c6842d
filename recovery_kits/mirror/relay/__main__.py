"""The relay's entry point: `python -I -S …/relay SOCKET NAME`.

The program connects to the agent's Unix socket and forks. The parent exits at once, and the child performs
the slow imports and runs the relay. Python sets sys.path[0] to this directory, so the child replaces that
entry with the directory that contains `recovery_kits`.
"""

import os
import socket
import sys
from pathlib import Path

if __name__ == "__main__":
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.connect(sys.argv[1])
    if not os.fork():
        sys.path[0] = str(Path(__file__).resolve().parents[3])
        from recovery_kits.mirror.relay.program import main

        main(sock, sys.argv[2])
