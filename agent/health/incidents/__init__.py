"""Turns the state of the services into incidents, each of which is paged once and resolved once.

Start at `tracker`, which decides when to page. `sentences` words the pages, and `agent.notify` delivers them.
"""
