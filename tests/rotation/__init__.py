"""The rotation of CI, which spreads the expensive tests over several days."""
