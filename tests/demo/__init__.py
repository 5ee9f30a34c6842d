"""The demo behind `make demo`: fail networks and nodes of the reference cluster and measure the client's
outage.
"""
