"""Tracking of the clients' TCP connections, so that a new owner can make the clients notice a move."""
