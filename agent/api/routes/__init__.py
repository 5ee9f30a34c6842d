"""The API's operations and their handlers."""
