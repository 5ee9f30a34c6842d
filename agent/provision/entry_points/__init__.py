"""Finds and verifies an Elastic IP, a DNS name or a target group for `kage aws setup` and `kage protect`.

Invariants:
- Nothing in the account is changed.
- An entry point is accepted only if it leads nowhere yet, or to a node that runs the service.
"""
