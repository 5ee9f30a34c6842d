"""The NBD (network block device) protocol, the client handshake, and control of the kernel's NBD devices."""
