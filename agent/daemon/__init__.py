"""The agent's process, and the only composition root: no other package constructs the agent's components.

Start at `main`, which starts and stops the process. `agent` connects the core to the I/O that it needs from
the first heartbeat on, and `composition` adds the services afterwards.
"""
