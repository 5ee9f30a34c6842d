"""Helpers for the operating system, which contain no cluster logic.

Start at `blocking` and `threads`, because code on the event loop needs one of them for any call that can
wait.
"""
