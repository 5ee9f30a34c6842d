"""The things that `kage aws setup` puts into an account, each with its requests, Terraform code and inverse.

The set-up record stores these structs, so their tags and fields must stay readable by later releases.
"""
