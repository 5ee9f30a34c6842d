"""Terminal output and input of `kage`."""
