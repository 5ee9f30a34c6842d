"""A DNS server that resolves every name to one IPv4 address.

Run it as `python tests/machines/name_server.py LISTEN_ADDRESS ANSWER_ADDRESS`.
"""

import socket
import struct
import sys

HEADER_SIZE, TYPE_A, CLASS_IN, TTL_S = 12, 1, 1, 5
RESPONSE_FLAGS = 0x8180  # A recursive response without an error.
QUESTION_NAME = 0xC000 | HEADER_SIZE  # A compression pointer to the name in the question.


def build_response(query: bytes, address: str) -> bytes:
    """Return the response to a query. It has one record if the query is of type A, and otherwise none."""
    question = query[HEADER_SIZE : query.index(0, HEADER_SIZE) + 5]
    count = int(int.from_bytes(question[-4:-2]) == TYPE_A)
    record = struct.pack("!HHHIH4s", QUESTION_NAME, TYPE_A, CLASS_IN, TTL_S, 4, socket.inet_aton(address))
    return query[:2] + struct.pack("!5H", RESPONSE_FLAGS, 1, count, 0, 0) + question + record * count


def serve(listen_address: str, address: str) -> None:
    """Respond to queries until the process is terminated."""
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((listen_address, 53))
        while True:
            query, client = server.recvfrom(512)
            server.sendto(build_response(query, address), client)


if __name__ == "__main__":
    serve(*sys.argv[1:])
