"""`kage mirror restore`, which restores, mounts or tests a backup of the mirrors of a hierarchy.

Start at `command`. `procedure` stops and starts the service, and `exchange` replaces the files. Meanwhile,
`agent.executor.starts.restore_gate` keeps the service from starting.
"""
