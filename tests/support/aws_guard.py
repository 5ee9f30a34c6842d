"""Keeps tests away from the instance metadata service (IMDS) and the AWS credentials of their host.

The guard redirects IMDS requests instead of setting AWS_EC2_METADATA_DISABLED, which releases up to 0.3.0
ignore. A test that needs IMDS or credentials sets the variables for its own mock.

Invariants:
- No AWS variable of the user reaches a test, and no file in ~/.aws is read.
- IMDS requests go to a loopback port that this process has reserved, and are refused there.
- The same applies to each process that a test starts, even with an environment of its own. The environment
  that the product builds for a kit's command is left as it is, because it is under test.
"""

import atexit
import os
import socket
import subprocess
import sys
from functools import cache, wraps
from typing import Any


@cache
def variables() -> dict[str, str]:
    """Return the environment variables that hide the host's IMDS and credential files."""
    refusing = socket.socket()
    refusing.bind(("127.0.0.1", 0))  # The socket never listens, and no other program can take its port.
    atexit.register(refusing.close)
    return {
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://127.0.0.1:{refusing.getsockname()[1]}",
        **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"), os.devnull),
        "KAGE_ENVIRONMENT_FILE": os.devnull,
    }


def install() -> None:
    """Guard this process and its future children."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(variables())
    start = subprocess.Popen.__init__

    @wraps(start)
    def start_guarded(*arguments: Any, **options: Any) -> None:
        is_product = sys._getframe(1).f_globals.get("__name__", "").startswith("agent.")
        if options.get("env") is not None and not is_product:
            options["env"] = {**variables(), **options["env"]}
        start(*arguments, **options)

    subprocess.Popen.__init__ = start_guarded  # type: ignore[method-assign]
