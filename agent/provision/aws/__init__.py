"""`kage aws setup`, which prepares an AWS account for a cluster with an administrator's credentials."""
