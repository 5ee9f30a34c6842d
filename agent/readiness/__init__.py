"""Decides whether a standby could run a hierarchy as well as its owner does, and copies what differs.

Start at `checker`, which runs the checks on the standby. Every check needs a row in
`agent.api.reports.readiness_checks`, which states what its finding does. `findings` sorts the findings into
problems and notes, and `records` stores the result and passes it to the core, which ranks the standbys by it.
"""
