"""Measures whether each service answers at its virtual addresses, from its owner and from a standby."""
