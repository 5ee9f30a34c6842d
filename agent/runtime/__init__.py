"""The agent's runtime, which feeds events to the pure core and executes the effects that it returns.

Start at `driver`. `context` is what every service receives from the agent.
"""
