"""Generators of the reference pages, charts and documentation site, and tests of the documentation."""
