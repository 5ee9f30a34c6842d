"""Tests of the development setup and the CI script, starting from a checkout that has never been set up."""
