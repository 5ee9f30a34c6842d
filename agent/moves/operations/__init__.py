"""The cluster-wide records of guided operations, and the requests that they exclude.

Start at `gate`.
"""
