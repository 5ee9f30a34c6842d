"""The IAM role that a kit of AWS calls as, where what it changes is another account's."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

RoleArn = Annotated[
    str,
    Meta(
        pattern=r"^arn:aws[a-z-]*:iam::[0-9]{12}:role/[\w+=,.@/-]+\Z",
        examples=["arn:aws:iam::123456789012:role/kagemusha"],
    ),
]
