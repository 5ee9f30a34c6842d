"""The NBD server that exports a target's disk to the source. Its processes outlive the agent.

`leg_server` is the agent's interface. `listener` is the program: it accepts and authenticates clients
(`acceptor`) and forks one process per connection (`connection`), which serves the disk (`transmission`).
"""
