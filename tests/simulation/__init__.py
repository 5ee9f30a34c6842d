"""Fault-injection tests of whole clusters in virtual time. See `python -m tests.simulation --help`.

From one seed, `options` generates a cluster, `faults` a fault schedule, and `random_script` the outcomes of
kit actions and fencing. `run` executes the seed on the simulator in `tests.simulated` and shrinks a failing
schedule. The `directed` modules contain fixed scenarios for cases that random faults rarely reach. `mutants`
breaks the protocol on purpose to confirm that the invariant checkers notice. `search` is a bounded model
checker for the separate, minimal cluster in `small_world`.
"""
