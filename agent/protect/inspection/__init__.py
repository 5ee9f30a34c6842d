"""Describes an application, and verifies what its protection depends on. Start at `discovery`."""
