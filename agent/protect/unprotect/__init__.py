"""`kage unprotect` and `kage cluster destroy`, the inverses of `kage protect` and `kage init`.

Start at `command`. `withdrawal` does the work up to the commit point, and every later step is idempotent.
"""
