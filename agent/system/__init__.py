"""Helpers for the operating system, which contain no cluster logic.

The modules are independent of each other. Code on the event loop needs `blocking` or `threads` for any call
that can wait.
"""
