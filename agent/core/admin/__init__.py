"""Routes, validates and executes the operator's commands."""
