"""Code that the `postgresql`, `mariadb` and `mysql` recovery kits share to run a database server."""
