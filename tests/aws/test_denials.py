"""Tests of the advice for a denied call, with the messages in which AWS names the type of the policy."""

import pytest
from botocore.exceptions import ClientError
from botocore.parsers import ResponseParserError

from agent.aws.error_mapping import translate_errors
from agent.aws.errors import SCP_REMEDY, AwsError, AwsFault, error_from_response
from agent.core.messages import shorten_reason

START = "You are not authorized to perform this operation."
CALL = f"{START} User: arn:aws:sts::1:assumed-role/db/i-1 is not authorized to perform: ec2:ReplaceRoute"
ENCODED = "Encoded authorization failure message: 2nZwGocTJ40E7w2L0VDDhG"
GRANT = "grant ec2:ReplaceRoute to the node's role"


@pytest.mark.parametrize(
    ("text", "step", "suggests_decoding"),
    [
        (f"{CALL} with an explicit deny in a service control policy. {ENCODED}", SCP_REMEDY, False),
        (f"{CALL} because no service control policy allows the ec2:ReplaceRoute action", SCP_REMEDY, False),
        (f"{CALL} because no identity-based policy allows the action. {ENCODED}", GRANT, False),
        (f"{START} {ENCODED}", GRANT, True),
        (START, GRANT, False),
    ],
)
def test_advice_names_scp_as_far_as_the_message_shows_it(text, step, suggests_decoding):
    error = error_from_response("ec2", "ReplaceRoute", "UnauthorizedOperation", text=text, status=403)
    assert error.step == error.unless_scp(GRANT) == step
    assert ("decode-authorization-message" in str(error)) is suggests_decoding


def test_shortened_denial_keeps_the_action_and_the_reason():
    reason = "because no identity-based policy allows the ec2:ReplaceRoute action"
    table = "arn:aws:ec2:ap-northeast-1:123456789012:route-table/rtb-0123456789abcdef0"
    text = f"{CALL} on resource: {table} {reason}. {ENCODED}"
    error = error_from_response("ec2", "ReplaceRoute", "UnauthorizedOperation", text=text, status=403)
    assert shorten_reason(str(error)).startswith(
        f"ReplaceRoute: UnauthorizedOperation: not authorized to perform: ec2:ReplaceRoute {reason}"
    )
    assert error.text.endswith(f"(user arn:aws:sts::1:assumed-role/db/i-1, resource {table})")


@pytest.mark.parametrize(
    ("body", "kind", "text"),
    [
        ("<Error><Code>AccessDenied</Code><Message>No.</Message></Error>", AwsFault.AUTH, "No."),
        ("<html><head><title>Blocked</title></head><body>x</body></html>", AwsFault.REFUSED, "Blocked"),
    ],
)
def test_error_quotes_no_body_that_botocore_could_not_parse(body, kind, text):
    response = {"Error": {"Code": "403", "Message": body}, "ResponseMetadata": {"HTTPStatusCode": 403}}
    with pytest.raises(AwsError) as raised, translate_errors("dynamodb", "GetItem"):
        raise ClientError(response, "GetItem")
    assert (raised.value.kind, raised.value.text) == (kind, text)


def test_parser_error_quotes_no_body():
    with pytest.raises(AwsError) as raised, translate_errors("ec2", "ReplaceRoute"):
        raise ResponseParserError("Unable to parse response, invalid XML received:\nb'<Resp'")
    assert "<" not in str(raised.value)
