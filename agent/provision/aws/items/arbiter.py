"""The arbiter's DynamoDB table, and a cluster's records in it."""

from collections.abc import Collection, Iterator
from typing import Any

from agent.provision.aws.account import Account, Request
from agent.provision.aws.hcl import Block, Resource
from agent.provision.aws.items.base import Item

KEY_SCHEMA = [{"AttributeName": "id", "KeyType": "HASH"}]
KEY_TYPE = {"AttributeName": "id", "AttributeType": "S"}
_MISSING = "ResourceNotFoundException"


class Table(Item, frozen=True, tag="table"):
    """The table of a cluster's arbiter."""

    name: str
    cluster: str

    def describe(self) -> str:
        return f"DynamoDB table {self.name}, the arbiter"

    def read(self, account: Account) -> Any:
        """Return the table's description, or None."""
        found = account.find("dynamodb", "DescribeTable", _MISSING, TableName=self.name)
        return found and found["Table"]

    def wait(self) -> Request:
        """Return the request that waits until the table is usable."""
        return Request("dynamodb", "TableExists", {"TableName": self.name}, is_waiter=True)

    def create(self, account: Account) -> Iterator[Request]:
        parameters = {
            "TableName": self.name,
            "BillingMode": "PAY_PER_REQUEST",
            "AttributeDefinitions": [KEY_TYPE],
            "KeySchema": KEY_SCHEMA,
            **account.tagging(),
        }
        yield Request("dynamodb", "CreateTable", parameters, "ResourceInUseException")
        yield self.wait()

    def delete(self, account: Account) -> Iterator[Request]:
        if (table := self.read(account)) and table["TableStatus"] != "DELETING":
            yield Request("dynamodb", "DeleteTable", {"TableName": self.name}, _MISSING)

    def find_use(self, account: Account, _leaving: Collection[Item]) -> str:
        if (self.read(account) or {}).get("DeletionProtectionEnabled"):
            return "it has deletion protection"
        others = {key.partition("/")[0] for key in _list_keys(account, self.name)} - {self.cluster}
        return f"it also has records of {', '.join(sorted(others)[:5])}" if others else ""

    def resources(self, account: Account) -> Iterator[Resource]:
        arguments = {
            "name": self.name,
            "billing_mode": "PAY_PER_REQUEST",
            "hash_key": "id",
            "attribute": Block({"name": "id", "type": "S"}),
            "tags": account.tags,
        }
        yield Resource("aws_dynamodb_table", self.name, arguments, self.name if self.read(account) else "")


class Votes(Item, frozen=True, tag="votes"):
    """The records that a cluster's agents have written to a table."""

    table: str
    cluster: str

    def describe(self) -> str:
        return f"records of {self.cluster} in the DynamoDB table {self.table}"

    def delete(self, account: Account) -> Iterator[Request]:
        # In this order, the item ".check" is last. A repeated teardown needs its evidence.
        for key in sorted(_list_keys(account, self.table), reverse=True):
            if key.startswith(f"{self.cluster}/"):
                yield Request("dynamodb", "DeleteItem", {"TableName": self.table, "Key": {"id": {"S": key}}})


def _list_keys(account: Account, table: str) -> list[str]:
    scan = {"TableName": table, "ProjectionExpression": "id", "ConsistentRead": True}
    rows = (account.find("dynamodb", "Scan", _MISSING, **scan) or {}).get("Items", ())
    return [row.get("id", {}).get("S", "?") for row in rows]
