"""Validates the operator's TLS certificates, stores the last good ones, and selects the one for each name."""
