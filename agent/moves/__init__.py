"""The checks before a planned move, the probes of the clients' paths after it, and its return if they fail.

Start at `move_checks`, which lists the checks of each cause. The core performs the move itself
(`agent.core.policy.moves`).
"""
