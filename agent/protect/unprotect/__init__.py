"""`kage unprotect` and `kage cluster destroy`, the inverses of `kage protect` and `kage init`."""
