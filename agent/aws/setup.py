"""How botocore is set up here: one attempt of each call, its time-outs, its models read cheaply."""

from __future__ import annotations

import gzip
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, get_args

import msgspec
from botocore.config import Config
from botocore.loaders import JSONFileLoader, Loader
from botocore.session import Session

from recovery_kits.contract import Service


@dataclass(frozen=True, kw_only=True)
class CallLimits:
    """What bounds the calls of a client."""

    connect_timeout_s: float
    read_timeout_s: float
    connections: int  # kept open for the calls to come

    def config(self) -> Config:
        """The same for botocore. Who calls knows whether it still may: nothing is retried."""
        return Config(
            connect_timeout=self.connect_timeout_s,
            read_timeout=self.read_timeout_s,
            retries={"mode": "standard", "total_max_attempts": 1},
            max_pool_connections=self.connections,
            tcp_keepalive=True,
        )


def new_session() -> Session:
    """A botocore session, which takes proxies, endpoints, FIPS and dual stack from the environment."""
    session = Session()
    session.set_config_variable("ec2_metadata_v1_disabled", True)
    more: str = session.get_config_variable("data_path") or ""
    folders = [str(Path(each).expanduser()) for each in more.split(os.pathsep) if each]
    session.register_component("data_loader", Models(folders, LeanModelFiles()))
    return session


# How AWS's endpoints name those services that have another name there.
_AS_ENDPOINT = {"elbv2": "elasticloadbalancing", "ses": "email", "cloudwatch": "monitoring"}
_ENDPOINTS = frozenset(_AS_ENDPOINT.get(each, each) for each in get_args(Service))


class Models(Loader):
    """Finds botocore's models, without a look into the folders of AWS's 400 other services."""

    def list_available_services(self, type_name: str) -> list[str]:  # noqa: ARG002
        """Those that an agent calls; one whose model isn't there is botocore's DataNotFoundError."""
        return list(get_args(Service))


class ModelFiles(JSONFileLoader):
    """Reads botocore's models in a quarter of the time, and keeps them in less memory."""

    def load_file(self, file_path: str) -> Any:
        """The decoded file, whose ending isn't given; None if there is none."""
        return msgspec.json.decode(text) if (text := _read(file_path)) is not None else None


class LeanModelFiles(ModelFiles):
    """The same, without what an agent never uses of the two largest: that would take 8 MB.

    They are decoded piece by piece: while one is, no other thread runs, not even the heartbeats'.
    """

    def load_file(self, file_path: str) -> Any:
        """See `ModelFiles`."""
        if Path(file_path).match("ec2/*/service-2"):
            return _ec2(file_path)
        if Path(file_path).name == "endpoints":
            return _endpoints(file_path)
        return super().load_file(file_path)


class _Shapes(Mapping[str, Any]):
    """Each is decoded when it is asked for: of thousands a few dozen are."""

    def __init__(self, shapes: Mapping[str, msgspec.Raw]) -> None:
        self._encoded = {name: msgspec.json.encode(_lean(each)) for name, each in shapes.items()}

    def __getitem__(self, name: str) -> Any:
        return msgspec.json.decode(self._encoded[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._encoded)

    def __len__(self) -> int:
        return len(self._encoded)


@cache  # one for the clients of all roles
def _ec2(file_path: str) -> dict[str, Any] | None:
    if (text := _read(file_path)) is None:
        return None
    model = _pieces(text)
    operations = {name: _lean(each) for name, each in _pieces(model.pop("operations")).items()}
    shapes = _Shapes(_pieces(model.pop("shapes")))
    return {**_decoded(model), "operations": operations, "shapes": shapes}


def _endpoints(file_path: str) -> dict[str, Any] | None:
    if (text := _read(file_path)) is None:
        return None
    content, partitions = _pieces(text), []
    for partition in msgspec.json.decode(content.pop("partitions"), type=list[dict[str, msgspec.Raw]]):
        ours = {name: each for name, each in _pieces(partition.pop("services")).items() if name in _ENDPOINTS}
        partitions.append({**_decoded(partition), "services": _decoded(ours)})
    return {**_decoded(content), "partitions": partitions}


def _pieces(text: bytes | msgspec.Raw) -> dict[str, msgspec.Raw]:
    return msgspec.json.decode(text, type=dict[str, msgspec.Raw])


def _decoded(pieces: Mapping[str, msgspec.Raw]) -> dict[str, Any]:
    return {name: msgspec.json.decode(each) for name, each in pieces.items()}


def _lean(piece: msgspec.Raw) -> dict[str, Any]:
    """An operation or a shape, without its texts for people."""
    found: dict[str, Any] = msgspec.json.decode(piece)
    for each in (found, *found.get("members", {}).values()):
        each.pop("documentation", None)
    return found


def _read(file_path: str) -> bytes | None:
    for ending, unpack in ((".json", bytes), (".json.gz", gzip.decompress)):
        path = Path(file_path + ending)
        if path.is_file():
            return unpack(path.read_bytes())
    return None
