"""The RPC methods with which a standby pulls the owner's changed settings."""

from agent.api.requests.files import FileContent
from agent.api.requests.follow import TIMEOUT_S, Listing, Preview, PreviewRequest, Proof, Query
from agent.comm.rpc import EMPTY, Method, compressed, json_of

CATCH_UP_S = 15.0  # With the default interval, a check follows a reload within this time.
_MAX_MESSAGE_BYTES = 64 << 20

_QUERY = compressed(json_of(Query), _MAX_MESSAGE_BYTES)
GET_LISTING = Method(
    "follow-list", _QUERY, compressed(json_of(Listing), _MAX_MESSAGE_BYTES, is_bulky=True), TIMEOUT_S
)
GET_PROOF = Method("follow-proof", _QUERY, compressed(json_of(Proof), _MAX_MESSAGE_BYTES), TIMEOUT_S)
# The response has no evidence, but only what the files rely on. The hierarchy need not have `follow`.
GET_RELIANCE = Method("follow-reliance", _QUERY, compressed(json_of(Proof), _MAX_MESSAGE_BYTES), TIMEOUT_S)
# Before a planned move, a standby is asked to copy what it can. The request is the name of the hierarchy.
CATCH_UP = Method("follow-now", json_of(str), EMPTY, CATCH_UP_S + 1.0)
GET_FILE = Method("follow-file", _QUERY, json_of(FileContent), TIMEOUT_S)
PREVIEW = Method(
    "follow-preview",
    compressed(json_of(PreviewRequest), _MAX_MESSAGE_BYTES),
    compressed(json_of(Preview), _MAX_MESSAGE_BYTES, is_bulky=True),
    TIMEOUT_S,
)
