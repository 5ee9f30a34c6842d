"""`kage lab check`, which runs on a workstation and tests the Terraform lab in the user's AWS account."""
