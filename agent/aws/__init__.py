"""AWS access for the agent and its kits: a session with bounded time and threads, classified errors, and the
identity of this EC2 instance.

Start at `session`.
"""

from agent.aws.errors import AwsError, AwsFault
from agent.aws.metadata import Machine
from agent.aws.session import AwsSession

__all__ = ["AwsError", "AwsFault", "AwsSession", "Machine"]
