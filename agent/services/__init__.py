"""Features that are built on the running agent: pools, health policies, drills and approvals."""
