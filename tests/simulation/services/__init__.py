"""Seeded simulations of real agents on the virtual cluster, and the mutants that they must detect.

Every module of this package is imported, so a new module only has to use the decorators of `registry.py`.
"""
