"""The release gate, which runs the tests that have not passed with their present inputs."""
