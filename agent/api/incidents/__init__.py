"""Turns the state of the services into incidents, each of which is announced once and resolved once."""
