"""`kage aws setup`, which prepares an AWS account for a cluster with an administrator's credentials.

Start at `setup`. The classes in `items` create and remove each object, such as the arbiter's table.
"""
