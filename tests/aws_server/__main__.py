"""Run the fake AWS server as a standalone process until it receives SIGTERM or SIGINT.

    python -m tests.aws_server --port 4566 --seed --imds 127.0.0.1:1338=db-01 --imds 127.0.0.1:1339=db-02

When the server is ready, it prints one line of JSON: {"url": …, "world": … (with --seed), "imds": [url, …]}.
"""

import argparse
import json
import signal
from pathlib import Path

import msgspec

from tests.aws_server.metadata import Profile
from tests.aws_server.server import WARM_UP, AwsServer
from tests.aws_server.world import World, reference_world


def main() -> None:
    """Start the server, print its addresses, and serve until SIGTERM or SIGINT arrives."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.aws_server", description="Run a fake AWS server for Kagemusha's tests."
    )
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=0, help="port to listen on (default: any free port)")
    parser.add_argument("--seed", action="store_true", help="create the reference cluster's AWS resources")
    parser.add_argument(
        "--imds",
        action="append",
        default=[],
        metavar="HOST:PORT=PROFILE",
        help="serve IMDSv2 on this address; PROFILE is a JSON file (see Profile) or, with --seed, a node",
    )
    options = parser.parse_args()
    stop_signals = {signal.SIGTERM, signal.SIGINT}
    # Threads inherit the mask, so blocking the signals before any thread starts leaves them to sigwait.
    signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)
    with AwsServer(options.host, options.port, warm=tuple(WARM_UP)) as server:
        world = _seed(server) if options.seed else None
        imds = [_serve_metadata(server, option, world) for option in options.imds]
        ready = {"url": server.url, "world": world and json.loads(world.to_json()), "imds": imds}
        print(json.dumps(ready), flush=True)
        signal.sigwait(stop_signals)


def _seed(server: AwsServer) -> World:
    client = server.ec2()
    try:
        return reference_world(client)
    finally:
        client.close()


def _serve_metadata(server: AwsServer, option: str, world: World | None) -> str:
    address, _, source = option.partition("=")
    host, _, port = address.rpartition(":")
    if source.endswith(".json"):
        profile = msgspec.json.decode(Path(source).read_bytes(), type=Profile)
    elif world:
        profile = world.profile(source)
    else:
        raise SystemExit(f"--imds {option}: {source} is not a .json file. To use a node name, add --seed.")
    return server.add_metadata(profile, host, int(port)).url


if __name__ == "__main__":
    main()
