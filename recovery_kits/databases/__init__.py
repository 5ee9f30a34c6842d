"""Code that the `postgresql` and `mariadb` recovery kits share to run a database server on protected data."""
