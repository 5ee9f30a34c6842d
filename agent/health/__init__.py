"""Judges whether each service is healthy, finds the cause if it is not, and decides when to page.

Start at `verdict`, which judges one hierarchy, and `health`, which combines the verdicts. `causes` and
`diagnosis` explain a fault, and `incidents` words and times the pages.
"""
