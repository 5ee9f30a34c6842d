"""Translates botocore's exceptions into `AwsError`, with a failure kind and a suggested fix for the
operator.
"""

import contextlib
from collections.abc import Iterator

from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    CredentialRetrievalError,
    HTTPClientError,
    MetadataRetrievalError,
    NoCredentialsError,
    ParamValidationError,
    PartialCredentialsError,
)
from botocore.parsers import ResponseParserError

from agent.aws.errors import CREDENTIALS_HINT, AwsError, AwsFault, error_from_response
from agent.system.quotations import find_element

# botocore's own text quotes the whole body.
_UNREADABLE = "the response is not in the format of the AWS API, so a proxy may have sent it"


@contextlib.contextmanager
def translate_errors(service: str, operation: str, role: str | None = None) -> Iterator[None]:
    """Convert every exception raised inside the `with` block into an AwsError.

    `role` is the ARN of the assumed role, if any. botocore raises more than its own exception types:
    ValueError for an endpoint without https://, RuntimeError for credentials that have already expired when
    they arrive, and errors from the libraries below it. All of them are converted so that none terminates the
    agent.
    """
    try:
        yield
    except AwsError:
        raise
    except ClientError as error:
        details = error.response.get("Error", {})
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        code, text = details.get("Code", "?"), details.get("Message", "")
        if code == str(status):  # botocore expected JSON, and has passed on the whole body.
            code = find_element(text, "Code") or code
            text = find_element(text, "Message") or text
        raise error_from_response(service, operation, code, text=text, status=status, role=role) from error
    except HTTPClientError as error:
        cause = error.kwargs.get("error")
        if isinstance(cause, AwsError):  # botocore mistook the CallGuard's error for a broken connection.
            raise cause from None
        code, text = type(error).__name__, str(error)
        raise AwsError(AwsFault.NETWORK, operation, code, text=text, role=role) from error
    except (BotoCoreError, ResponseParserError) as error:
        kind, step = _classify_botocore_error(error)
        text = _UNREADABLE if isinstance(error, ResponseParserError) else str(error)
        raise AwsError(kind, operation, type(error).__name__, text=text, step=step, role=role) from error
    except Exception as error:
        raise AwsError(
            AwsFault.NETWORK,
            operation,
            type(error).__name__,
            text=str(error),
            step=_hint_for_unexpected_error(error),
            role=role,
        ) from error


def _hint_for_unexpected_error(error: Exception) -> str:
    if isinstance(error, ValueError) and "endpoint" in str(error):
        return "start the endpoint URL with https:// in AWS_ENDPOINT_URL or ~/.aws/config"
    return "check that this host's clock is correct" if "expired" in str(error) else ""


def _classify_botocore_error(error: Exception) -> tuple[AwsFault, str]:
    """Return the failure kind and suggested fix for an error that botocore raised without a readable
    response.
    """
    match error:
        case MetadataRetrievalError() | CredentialRetrievalError():
            return AwsFault.NETWORK, "check that this instance has IMDSv2 enabled"
        case NoCredentialsError() | PartialCredentialsError():
            return AwsFault.AUTH, CREDENTIALS_HINT
        case ParamValidationError():
            return AwsFault.REFUSED, ""
        case ResponseParserError():  # EC2 returned status 500 with a body that cannot be parsed.
            return AwsFault.SERVER, ""
    return AwsFault.NETWORK, ""  # The connection failed, broke or timed out before AWS responded.
