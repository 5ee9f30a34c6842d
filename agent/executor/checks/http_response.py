"""A parser for the status and the start of the body of an HTTP/1 response, as a health check needs them.

The parser accepts malformed headers and chunks, which h11 rejects, because a failed check restarts a service.
"""

import re
from dataclasses import dataclass

MAX_BODY_BYTES = 16 * 1024  # The same as for the health checks of pools.
MAX_RESPONSE_BYTES = 128 * 1024  # Includes the headers and the framing of chunks.

_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([1-9][0-9]{2})(?![^ \r\n])")
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_CHUNKED = re.compile(rb"\ntransfer-encoding:[^\n]{0,80}chunked", re.IGNORECASE)
_LENGTH = re.compile(rb"\ncontent-length:[ \t]*([0-9]{1,18})", re.IGNORECASE)
_CHUNK_SIZE = re.compile(rb"(?:\r?\n)?([0-9A-Fa-f]{1,16})[^\n]*\n")
_STATUSES_WITHOUT_BODY = (204, 304)
_FIRST_FINAL_STATUS = 200


class BadResponseError(ValueError):
    """The server has sent something other than a complete HTTP response."""


@dataclass(frozen=True)
class Response:
    """The status of an HTTP response, and the first `MAX_BODY_BYTES` of its body."""

    status: int
    body: bytes


def parse_response(data: bytes, *, closed: bool) -> Response | None:
    """Parse the bytes received so far, and return the response, or None if more bytes are needed.

    `closed` means that the server has closed the connection. Raise BadResponseError if the bytes are not
    HTTP, or if the response is incomplete although the connection is closed or the size limit is reached.
    """
    response = _parse(data, closed=closed)
    if response is None and closed:
        raise BadResponseError(
            f"the server closed the connection {'in the middle of its' if data else 'without a'} response"
        )
    if response is None and len(data) >= MAX_RESPONSE_BYTES:
        raise BadResponseError(f"the response is incomplete after {MAX_RESPONSE_BYTES // 1024} KB")
    return response


def _parse(data: bytes, *, closed: bool) -> Response | None:
    start = 0
    while True:  # Each pass skips an interim response, such as 103 Early Hints.
        if not b"HTTP/1.".startswith(data[start : start + 7]):
            raise BadResponseError("the response is not HTTP/1")
        if (end := _END_OF_HEAD.search(data, start)) is None:
            return None
        head, start = data[start : end.end()], end.end()
        if (status_line := _STATUS_LINE.match(head)) is None:
            raise BadResponseError("the response has an invalid status line")
        if (status := int(status_line[1])) >= _FIRST_FINAL_STATUS:
            body = b"" if status in _STATUSES_WITHOUT_BODY else _body(head, data[start:], closed=closed)
            return None if body is None else Response(status, body[:MAX_BODY_BYTES])


def _body(head: bytes, data: bytes, *, closed: bool) -> bytes | None:
    if _CHUNKED.search(head):
        return _join_chunks(data)
    if length := _LENGTH.search(head):
        size = min(int(length[1]), MAX_BODY_BYTES)
        return data[:size] if len(data) >= size else None
    return data if closed or len(data) >= MAX_BODY_BYTES else None


def _join_chunks(data: bytes) -> bytes | None:
    body, start = bytearray(), 0
    while len(body) < MAX_BODY_BYTES:
        if (chunk := _CHUNK_SIZE.match(data, start)) is None:
            return None
        if (size := int(chunk[1], 16)) == 0:
            break
        start = min(chunk.end() + size, len(data))
        body += data[chunk.end() : start]
    return bytes(body)
