"""Decides where each hierarchy runs.

Start at `reconcile`, which applies the rules of the subpackages to a hierarchy after every event.
"""
