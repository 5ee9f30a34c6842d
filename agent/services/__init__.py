"""The smaller features of the running agent: drills, plans, account drift, connections and gateways.

The features do not import each other. Start at `agent.daemon.composition`, which constructs each of them.
`what_if` answers `kage plan`.
"""
