"""Decides whether a standby could run a hierarchy as well as its owner does, and copies what differs.

Start at `checker`, which runs the checks on the standby. `agent.api.reports.readiness_checks` lists every
check, and states what its finding does.
"""
