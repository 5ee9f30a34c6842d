"""Tests of the Terraform modules and the lab, both in isolation and applied to the mock AWS server."""
