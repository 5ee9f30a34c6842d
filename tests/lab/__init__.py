"""Test lab of virtual machines, in which every node of the reference cluster has its own kernel.

This lab is the counterpart of `tests.machines` for tests that need a separate kernel and disk: md, NBD, and
power cuts that lose unflushed writes. It needs root, /dev/net/tun, and the images that `make lab` builds. No
process survives the program that uses the lab, because all of them run inside the outer namespace machine of
`tests.machines`.
"""
