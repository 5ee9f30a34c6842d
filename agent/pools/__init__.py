"""Managed pools: applications that the cluster runs as several instances on workers (non-voting nodes).

Each worker reports its status to the voting nodes. One voting node, the planner, replies with the instances
that the worker should run. This traffic uses peer RPC (`agent.comm.rpc`) and never affects a decision about
ownership.

Start at `coordinator`, and then read `worker`. `agent.plan.pools` makes the decisions.
"""
