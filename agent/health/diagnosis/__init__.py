"""Finds out why a resource of this node fails, and shares the result with the other voters.

Start at `monitor`, which notices a failure. `investigation` collects the findings, and `findings` selects the
cause, which `sharing` sends. A kit names its application's units and logs through `recovery_kits.sdk.traces`.
"""
