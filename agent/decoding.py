"""Typed decoding with msgspec that is safe in any thread.

msgspec analyses a class when it first decodes it, and publishes the result before it is complete. Another
thread that decodes the class in that moment, even as a field of another class, crashes the process. These
functions therefore analyse each type under a lock before they use it. Encoding needs no such analysis.

msgspec also raises built-in exceptions for text that is not UTF-8, and for excessive nesting. These functions
raise `msgspec.DecodeError` for every invalid input.
"""

import threading
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

_analysis_lock = threading.RLock()


@lru_cache(maxsize=1_024)
def _analyse(type_: Any) -> None:
    with _analysis_lock:
        msgspec.msgpack.Decoder(type_)  # msgspec stores the analysis in each class, for all formats.


if TYPE_CHECKING:  # The functions have the overloaded signatures of msgspec's own.
    decode_json, decode_msgpack, convert = msgspec.json.decode, msgspec.msgpack.decode, msgspec.convert
else:

    def decode_json(content, *, type=Any, **options):  # noqa: A002
        """Decode JSON as `msgspec.json.decode` does."""
        _analyse(type)
        try:
            return msgspec.json.decode(content, type=type, **options)
        except (UnicodeError, RecursionError) as error:
            raise msgspec.DecodeError(f"JSON is malformed: {error}") from error

    def decode_msgpack(content, *, type=Any, **options):  # noqa: A002
        """Decode MessagePack as `msgspec.msgpack.decode` does."""
        _analyse(type)
        try:
            return msgspec.msgpack.decode(content, type=type, **options)
        except (UnicodeError, RecursionError) as error:
            raise msgspec.DecodeError(f"MessagePack data is malformed: {error}") from error

    def convert(value, type, **options):  # noqa: A002
        """Convert `value` to `type` as `msgspec.convert` does."""
        _analyse(type)
        return msgspec.convert(value, type, **options)
