"""Translation of CloudWatch requests from CBOR, which newer SDKs send, to the query protocol that moto
supports.
"""

import io
from collections.abc import Iterable
from functools import cache
from urllib.parse import urlencode

import cbor2
from botocore.model import ServiceModel
from botocore.parsers import create_parser
from botocore.serialize import create_serializer
from botocore.session import get_session

from agent.mock.aws.server.http import App, Environ, StartResponse

PROTOCOL = "rpc-v2-cbor"


class CborMiddleware:
    """WSGI middleware that translates CloudWatch CBOR requests and responses, and passes other requests
    through.
    """

    def __init__(self, app: App) -> None:
        self._app = app

    def __call__(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        """Handle one request and respond in the protocol that the request used."""
        if environ.get("HTTP_SMITHY_PROTOCOL") != PROTOCOL:
            return self._app(environ, start)
        operation = _cloudwatch().operation_model(environ["PATH_INFO"].rpartition("/")[2])
        request = create_serializer("query").serialize_to_request(
            cbor2.loads(environ["wsgi.input"].read()), operation
        )
        body = urlencode(request["body"]).encode()
        query_environ = {
            "PATH_INFO": "/",
            "HTTP_SMITHY_PROTOCOL": "",  # moto 5.2.7 would otherwise parse the translated body as CBOR.
            "CONTENT_TYPE": "application/x-www-form-urlencoded",
            "CONTENT_LENGTH": str(len(body)),
            "wsgi.input": io.BytesIO(body),
        }
        statuses: list[str] = []
        content = b"".join(self._app(environ | query_environ, lambda status, *_: statuses.append(status)))
        response = {"status_code": int(statuses[0].split()[0]), "headers": {}, "body": content}
        result = create_parser("query").parse(response, operation.output_shape)
        del result["ResponseMetadata"]
        if error := result.pop("Error", None):
            result = {"__type": error["Code"], "message": error["Message"]}
        start(statuses[0], [("Content-Type", "application/cbor"), ("Smithy-Protocol", PROTOCOL)])
        return [cbor2.dumps(result, datetime_as_timestamp=True)]


@cache
def _cloudwatch() -> ServiceModel:
    return get_session().get_service_model("cloudwatch")
