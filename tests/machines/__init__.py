"""Test lab built from Linux namespaces: simulated machines, their links, a VPC router, clients and agents.

The tests, the demo and the benchmarks share this lab. It needs root or unprivileged user namespaces,
iproute2, util-linux and nftables. No process, mount or network device survives the program that uses the lab,
however that program exits (see the `machine` module).
"""
