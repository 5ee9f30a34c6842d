"""The messages of the core, as data that is rendered later. Start at `phrases`."""
