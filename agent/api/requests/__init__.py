"""The bodies of the requests that `kage` sends to the agent, and of their responses."""
