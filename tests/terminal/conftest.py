"""The fixtures of the tests that run `kage`."""

from tests.cli.conftest import agent, kage, plain_environment, socket_path, taken

__all__ = ["agent", "kage", "plain_environment", "socket_path", "taken"]
