"""A deterministic simulator that runs the real core of every node of a cluster in one process, in virtual
time.

`world.World` feeds events to each core and executes its effects against models of the environment: `machine`,
`network`, `disks`, `kits`, `arbiter`, `self_fencing` and `mirror`. The caller supplies a `Setting` (clock
drift and latencies), a `Script` (the outcomes of kit actions and fencing) and the invariant checkers that run
after each step (see `rule`).
"""
