"""The nodes' role, its attachment to an instance, and the cluster's policy.

Invariants:
- A statement that the set-up did not add to a policy is never removed or changed.
"""

import json
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from itertools import count
from typing import Any

from agent.aws.policy import without_vpc
from agent.provision.aws.account import Account, Request
from agent.provision.aws.hcl import Json, Link, Resource
from agent.provision.aws.items.base import Item

Statement = Mapping[str, Any]
_MISSING, _EXISTS = "NoSuchEntity", "EntityAlreadyExists"
_VERSION = "2012-10-17"


class Policy(Item, frozen=True, tag="policy"):
    """Statements in an inline policy of a role."""

    role: str
    name: str
    statements: str  # A JSON array.

    @property
    def identity(self) -> Hashable:
        return Policy, self.role, self.name

    def describe(self) -> str:
        return f"policy {self.name} on the IAM role {self.role}"

    def read(self, account: Account) -> dict[str, Any]:
        """Return the current document, whose list of statements is empty if there is no such policy."""
        found = account.find("iam", "GetRolePolicy", _MISSING, RoleName=self.role, PolicyName=self.name)
        document = found["PolicyDocument"] if found else {"Version": _VERSION, "Statement": []}
        return {**document, "Statement": _as_list(document["Statement"])}

    def missing_from(self, existing: Sequence[Statement]) -> list[Statement]:
        """Return the statements that `existing` lacks, with statement IDs that it does not use."""
        present = [_normalize(statement) for statement in existing]
        used_ids = {statement.get("Sid") for statement in existing}
        missing: list[Statement] = []
        for statement in json.loads(self.statements):
            # Release 0.3.0 wrote the same statements without the VPC, and those allow at least as much.
            if all(_normalize(form) not in present for form in (statement, without_vpc(statement))):
                candidates = (f"{statement['Sid']}{number or ''}" for number in count())
                sid = next(candidate for candidate in candidates if candidate not in used_ids)
                used_ids.add(sid)
                missing.append({**statement, "Sid": sid})
        return missing

    def others_in(self, existing: Sequence[Statement]) -> list[Statement]:
        """Return the statements of `existing` that are not part of this item."""
        own = [_normalize(statement) for statement in json.loads(self.statements)]
        return [statement for statement in existing if _normalize(statement) not in own]

    def create(self, account: Account) -> Iterator[Request]:
        yield self._put(self._extend(self.read(account)))

    def delete(self, account: Account) -> Iterator[Request]:
        document = self.read(account)
        others = self.others_in(document["Statement"])
        if others == document["Statement"]:
            return
        if others:
            yield self._put({**document, "Statement": others})
        else:
            yield Request(
                "iam", "DeleteRolePolicy", {"RoleName": self.role, "PolicyName": self.name}, _MISSING
            )

    def resources(self, account: Account) -> Iterator[Resource]:
        document = self.read(account)
        role = Link("aws_iam_role", "name", self.role)
        arguments = {"name": self.name, "role": role, "policy": Json(self._extend(document))}
        import_id = f"{self.role}:{self.name}" if document["Statement"] else ""
        yield Resource("aws_iam_role_policy", f"{self.name} {self.role}", arguments, import_id)

    def edits(self) -> Iterator[tuple[str, str]]:
        yield (
            f"aws_iam_role {self.role}, if it has inline_policy blocks or an aws_iam_role_policies_exclusive",
            f"add the policy {self.name} there",
        )

    def _extend(self, document: Mapping[str, Any]) -> dict[str, Any]:
        return {**document, "Statement": [*document["Statement"], *self.missing_from(document["Statement"])]}

    def _put(self, document: Mapping[str, Any]) -> Request:
        parameters = {"RoleName": self.role, "PolicyName": self.name, "PolicyDocument": json.dumps(document)}
        return Request("iam", "PutRolePolicy", parameters)


class Role(Item, frozen=True, tag="role"):
    """A role for EC2 without permissions, in an instance profile of the same name."""

    name: str
    description: str

    def describe(self) -> str:
        return f"IAM role and instance profile {self.name}"

    def read(self, account: Account) -> tuple[Any, Any]:
        """Return the descriptions of the role and the instance profile, each of which may be None."""
        role = account.find("iam", "GetRole", _MISSING, RoleName=self.name)
        profile = account.find("iam", "GetInstanceProfile", _MISSING, InstanceProfileName=self.name)
        return role and role["Role"], profile and profile["InstanceProfile"]

    def create(self, account: Account) -> Iterator[Request]:
        role, profile = self.read(account)
        role_name, profile_name = {"RoleName": self.name}, {"InstanceProfileName": self.name}
        if not role:
            details = {"AssumeRolePolicyDocument": json.dumps(_TRUST), "Description": self.description}
            yield Request("iam", "CreateRole", role_name | details | account.tagging(), _EXISTS)
        if not profile:
            yield Request("iam", "CreateInstanceProfile", profile_name | account.tagging(), _EXISTS)
        if not (profile and profile["Roles"]):  # A profile's limit is one role.
            names = profile_name | role_name
            yield Request("iam", "AddRoleToInstanceProfile", names, "LimitExceeded", early_code=_MISSING)

    def delete(self, account: Account) -> Iterator[Request]:
        role, profile = self.read(account)
        role_name, profile_name = {"RoleName": self.name}, {"InstanceProfileName": self.name}
        if profile and profile["Roles"]:
            yield Request("iam", "RemoveRoleFromInstanceProfile", profile_name | role_name, _MISSING)
        if profile:
            yield Request("iam", "DeleteInstanceProfile", profile_name, _MISSING)
        if role:
            yield Request("iam", "DeleteRole", role_name, _MISSING)

    def find_use(self, account: Account, leaving: Collection[Item]) -> str:
        _, profile = self.read(account)
        instances = account.instances({"iam-instance-profile.arn": [profile["Arn"]]}) if profile else {}
        if others := [instance for instance in instances if Attachment(instance, self.name) not in leaving]:
            return f"it is attached to {', '.join(sorted(others))}"
        return _find_other_policies(account, self.name, leaving)

    def resources(self, account: Account) -> Iterator[Resource]:
        role, profile = self.read(account)
        common = {"name": self.name, "tags": account.tags}
        details = {"description": self.description, "assume_role_policy": Json(_TRUST)}
        yield Resource("aws_iam_role", self.name, {**common, **details}, self.name if role else "")
        arguments = {**common, "role": Link("aws_iam_role", "name", self.name)}
        yield Resource("aws_iam_instance_profile", self.name, arguments, self.name if profile else "")


class Attachment(Item, frozen=True, tag="attachment"):
    """The association of an instance with the instance profile of a `Role`."""

    instance: str
    role: str

    def describe(self) -> str:
        return f"instance profile {self.role} on {self.instance}"

    def create(self, _account: Account) -> Iterator[Request]:
        parameters = {"InstanceId": self.instance, "IamInstanceProfile": {"Name": self.role}}
        yield Request("ec2", "AssociateIamInstanceProfile", parameters, early_code="InvalidParameterValue")

    def delete(self, account: Account) -> Iterator[Request]:
        for found in account.search("IamInstanceProfileAssociations", {"instance-id": [self.instance]}):
            current = Attachment(found["InstanceId"], found["IamInstanceProfile"]["Arn"].rpartition("/")[2])
            if current == self and found["State"] in {"associating", "associated"}:
                parameters = {"AssociationId": found["AssociationId"]}
                yield Request(
                    "ec2", "DisassociateIamInstanceProfile", parameters, "InvalidAssociationID.NotFound"
                )

    def find_use(self, account: Account, leaving: Collection[Item]) -> str:
        return _find_other_policies(account, self.role, leaving)

    def edits(self) -> Iterator[tuple[str, str]]:
        profile = Resource("aws_iam_instance_profile", self.role, {})
        yield f"aws_instance {self.instance}", f"iam_instance_profile = {profile.kind}.{profile.label}.name"


_TRUST = {
    "Version": _VERSION,
    "Statement": [
        {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}
    ],
}


def list_inline_policies(account: Account, role: str) -> list[str]:
    """Return the names of a role's inline policies, which are none if the role is gone."""
    return list(
        (account.find("iam", "ListRolePolicies", _MISSING, RoleName=role) or {}).get("PolicyNames", ())
    )


def _find_other_policies(account: Account, role: str, leaving: Collection[Item]) -> str:
    attached = account.find("iam", "ListAttachedRolePolicies", _MISSING, RoleName=role) or {}
    names = [policy["PolicyName"] for policy in attached.get("AttachedPolicies", ())]
    for name in list_inline_policies(account, role):
        policy = Policy(role, name, "[]")
        statements = policy.read(account)["Statement"]
        for item in leaving:
            if isinstance(item, Policy) and item.identity == policy.identity:
                statements = item.others_in(statements)
        names += [name] if statements else []
    return f"the role has other permissions ({', '.join(sorted(names))})" if names else ""


def _normalize(statement: Statement) -> Statement:
    """Return a form for comparisons. Other tools reorder lists, and write a list of one as a string."""
    lists = {key: sorted(_as_list(statement.get(key, []))) for key in ("Action", "Resource")}
    return {**statement, **lists, "Sid": ""}


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
