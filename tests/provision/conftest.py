"""The fixtures of the tests that run a guided command."""

from tests.guided.conftest import agent, kage, plain_environment, private_directory, socket_path, taken

__all__ = ["agent", "kage", "plain_environment", "private_directory", "socket_path", "taken"]
