"""Pools that the cluster runs: each worker tells the nodes that vote how it is, and one of those answers with
what is to run there. The two sides speak aside (`agent.comm.comm`); no decision about ownership rests on it.
"""
