"""Serve the account that `Cloud.prepare` has stored in the directory of the only argument, until killed."""

import os
import pickle
import sys
import threading
import traceback
from pathlib import Path

from agent.mock.aws.account import API_ADDRESS, API_PORT, METADATA_ADDRESS, METADATA_PORT, Account
from agent.mock.aws.cloud import ACCOUNT_FILE, SOCKET_FILE
from agent.mock.aws.server.http import Listener, control_app
from agent.mock.aws.server.router import Router
from agent.mock.aws.server.served_account import ServedAccount


def main() -> None:
    """Create the account, and route the VPC's packets by its route tables."""
    # Without its router, the mock would blame the cluster for an outage.
    threading.excepthook = lambda failure: _abort(failure.exc_value)
    sys.excepthook = lambda _kind, error, _trace: _abort(error)
    os.chdir(sys.argv[1])
    account: Account = pickle.loads(Path(ACCOUNT_FILE).read_bytes())  # noqa: S301 (written by the parent)
    served = ServedAccount(account, API_ADDRESS, API_PORT)
    router = Router(account.region)
    router.route_all_sources()
    served.api.applied = router.on_call_applied
    router.schedule_update()
    Listener(METADATA_ADDRESS, METADATA_PORT, served.serve_metadata)
    Listener(f"unix:///proc/self/cwd/{SOCKET_FILE}", 0, control_app(served.controls()))
    threading.Event().wait()


def _abort(error: BaseException | None) -> None:
    """Print the error, and exit without waiting for the threads of the servers."""
    traceback.print_exception(error)
    sys.stderr.flush()
    os._exit(1)


if __name__ == "__main__":
    main()
