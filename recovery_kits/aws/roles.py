"""The parameter type for an IAM role that an AWS kit assumes to change objects in another account."""

from typing import Annotated

from msgspec import Meta

RoleArn = Annotated[
    str,
    Meta(
        pattern=r"^arn:aws[a-z-]*:iam::[0-9]{12}:role/[\w+=,.@/-]+\Z",
        examples=["arn:aws:iam::123456789012:role/kagemusha"],
    ),
]
