"""The fixtures of the tests that call the API of a fake agent."""

from tests.api.conftest import agent, socket_path

__all__ = ["agent", "socket_path"]
