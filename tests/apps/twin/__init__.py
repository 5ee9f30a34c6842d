"""Compares protected applications with their twins on a plain host, while both get the same events."""
