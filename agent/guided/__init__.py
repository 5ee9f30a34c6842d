"""What the guided commands share: a plan of repeatable steps, the claim on a hierarchy, and changes to hosts.

Start at `steps`, which shows a plan, asks for confirmation and applies it.
"""
