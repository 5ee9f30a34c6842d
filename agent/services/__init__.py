"""The smaller features of the running agent: drills, plans, account drift, connections and gateways.

The features are independent of each other. `agent.daemon.composition` constructs each of them.
"""
