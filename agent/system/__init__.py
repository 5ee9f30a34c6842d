"""Helpers for the operating system. They know nothing about the cluster."""
