"""Turns the state of the services into incidents, each of which is paged once and resolved once.

Start at `tracker`, which decides when to page. `sentences` composes the pages from the texts `incident-*` in
`agent.i18n`, and `explanations` supplies their causes. `agent.notify` formats and delivers them.
"""
