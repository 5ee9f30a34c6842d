"""Measures whether each service answers at its virtual addresses, from its owner and from a standby.

Start at `monitor`. `returns` hands a hierarchy back if its clients lose it after a planned move.
"""
