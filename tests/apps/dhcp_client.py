"""Acts as a DHCP relay and its clients: `dhcp_client.py SERVER RECORD [NAME]`.

With NAME, the program obtains a lease for that client, and appends it to RECORD. Otherwise, it prints each
recorded client whose lease the server confirms. The messages are those of RFC 2131.
"""

from __future__ import annotations

import hashlib
import os
import socket
import sys
from pathlib import Path

RELAY = "10.0.3.4"
PORT = 67
DISCOVER, OFFER, REQUEST, ACKNOWLEDGMENT = 1, 2, 3, 5
MESSAGE_TYPE, REQUESTED_ADDRESS, SERVER_ID, END = 53, 50, 54, 255
COOKIE = bytes((99, 130, 83, 99))


def exchange(server: str, name: str, options: dict[int, bytes], expected: int) -> tuple[bytes, bytes]:
    """Send a client's message, and return the address and the server's ID from the expected response."""
    hardware_address = b"\x02" + hashlib.sha256(name.encode()).digest()[:5]
    header = bytes((1, 1, 6, 1)) + os.urandom(4) + bytes(16) + socket.inet_aton(RELAY) + hardware_address
    encoded = b"".join(bytes((code, len(value))) + value for code, value in options.items())
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as relay:
        relay.bind((RELAY, PORT))
        relay.settimeout(2)
        relay.sendto(header.ljust(236, b"\0") + COOKIE + encoded + bytes((END,)), (server, PORT))
        response = relay.recv(1500)
    received = dict[int, bytes]()
    rest = response[240:]
    while rest[0] != END:
        received[rest[0]] = rest[2 : 2 + rest[1]]
        rest = rest[2 + rest[1] :]
    if received[MESSAGE_TYPE] != bytes((expected,)):
        sys.exit(f"the server has refused {name}")
    return response[16:20], received[SERVER_ID]


def main(server: str, record: str, name: str = "") -> None:
    """Obtain one lease, or confirm all of them."""
    request = {MESSAGE_TYPE: bytes((REQUEST,))}
    if name:
        address, server_id = exchange(server, name, {MESSAGE_TYPE: bytes((DISCOVER,))}, OFFER)
        exchange(server, name, request | {REQUESTED_ADDRESS: address, SERVER_ID: server_id}, ACKNOWLEDGMENT)
        with Path(record).open("a") as file:
            print(name, address.hex(), file=file)
        return
    for client, leased in map(str.split, Path(record).read_text().splitlines()):
        # A request that names no server is answered only by one that knows the lease.
        exchange(server, client, request | {REQUESTED_ADDRESS: bytes.fromhex(leased)}, ACKNOWLEDGMENT)
        print(client)


if __name__ == "__main__":
    main(*sys.argv[1:])
