"""Configures botocore: a single attempt per call, timeouts, and fast, memory-efficient loading of API
models.
"""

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

from agent.decoding import decode_json
from recovery_kits.contract import Service


@dataclass(frozen=True, kw_only=True)
class CallLimits:
    """The timeouts and the connection pool size of an AWS client."""

    connect_timeout_s: float
    read_timeout_s: float
    connections: int  # the maximum number of connections kept open for reuse

    def config(self) -> Config:
        """Return these limits as a botocore Config with retries disabled.

        Retries are left to the caller, which alone knows whether it is still allowed to act.
        """
        return Config(
            connect_timeout=self.connect_timeout_s,
            read_timeout=self.read_timeout_s,
            retries={"mode": "standard", "total_max_attempts": 1},
            max_pool_connections=self.connections,
            tcp_keepalive=True,
        )


def new_session() -> Session:
    """Create a botocore session that reads its proxy, endpoint, FIPS and dual-stack settings from the
    environment.
    """
    session = Session()
    session.set_config_variable("ec2_metadata_v1_disabled", True)
    data_path: str = session.get_config_variable("data_path") or ""
    folders = [str(Path(folder).expanduser()) for folder in data_path.split(os.pathsep) if folder]
    session.register_component("data_loader", ModelLoader(folders, LeanModelFileLoader()))
    return session


# Endpoint prefixes of the services whose prefix differs from their botocore name.
_ENDPOINT_PREFIXES = {"elbv2": "elasticloadbalancing", "ses": "email", "cloudwatch": "monitoring"}
_ENDPOINTS = frozenset(_ENDPOINT_PREFIXES.get(service, service) for service in get_args(Service))


class ModelLoader(Loader):
    """A botocore model loader that avoids scanning the directories of the 400 services that the agent never
    calls.
    """

    def list_available_services(self, type_name: str) -> list[str]:  # noqa: ARG002
        """Return the AWS services that the agent uses. botocore raises DataNotFoundError if a model is
        missing.
        """
        return list(get_args(Service))


class ModelFileLoader(JSONFileLoader):
    """A loader for botocore's JSON model files that needs a quarter of the default loader's time and less
    memory.
    """

    def load_file(self, file_path: str) -> Any:
        """Decode the model file at `file_path`, given without its extension. Return None if it does not
        exist.
        """
        return decode_json(text) if (text := _read(file_path)) is not None else None


class LeanModelFileLoader(ModelFileLoader):
    """A model file loader that saves 8 MB by omitting unused parts of the EC2 model and the endpoint list.

    These two files are the largest. They are decoded in small pieces, because decoding holds the GIL and
    would otherwise stall every other thread, including the one that sends heartbeats.
    """

    def load_file(self, file_path: str) -> Any:
        """Decode a model file, omitting unused parts if it is the EC2 model or the endpoint list."""
        if Path(file_path).match("ec2/*/service-2"):
            return _load_ec2_model(file_path)
        if Path(file_path).name == "endpoints":
            return _load_endpoints(file_path)
        return super().load_file(file_path)


class _LazyShapes(Mapping[str, Any]):
    """The shapes (data types) of an API model, decoded on access. Only a few dozen out of thousands are
    used.
    """

    def __init__(self, shapes: Mapping[str, msgspec.Raw]) -> None:
        self._encoded = {
            name: msgspec.json.encode(_strip_documentation(shape)) for name, shape in shapes.items()
        }

    def __getitem__(self, name: str) -> Any:
        return decode_json(self._encoded[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._encoded)

    def __len__(self) -> int:
        return len(self._encoded)


@cache  # The clients of all roles share one copy.
def _load_ec2_model(file_path: str) -> dict[str, Any] | None:
    if (text := _read(file_path)) is None:
        return None
    model = _split_object(text)
    operations = {
        name: _strip_documentation(operation)
        for name, operation in _split_object(model.pop("operations")).items()
    }
    shapes = _LazyShapes(_split_object(model.pop("shapes")))
    return {**_decode_values(model), "operations": operations, "shapes": shapes}


def _load_endpoints(file_path: str) -> dict[str, Any] | None:
    if (text := _read(file_path)) is None:
        return None
    content, partitions = _split_object(text), []
    for partition in decode_json(content.pop("partitions"), type=list[dict[str, msgspec.Raw]]):
        used_services = {
            name: service
            for name, service in _split_object(partition.pop("services")).items()
            if name in _ENDPOINTS
        }
        partitions.append({**_decode_values(partition), "services": _decode_values(used_services)})
    return {**_decode_values(content), "partitions": partitions}


def _split_object(text: bytes | msgspec.Raw) -> dict[str, msgspec.Raw]:
    return decode_json(text, type=dict[str, msgspec.Raw])


def _decode_values(pieces: Mapping[str, msgspec.Raw]) -> dict[str, Any]:
    return {name: decode_json(raw) for name, raw in pieces.items()}


def _strip_documentation(piece: msgspec.Raw) -> dict[str, Any]:
    """Decode an operation or a shape of an API model and remove its documentation strings."""
    decoded: dict[str, Any] = decode_json(piece)
    for item in (decoded, *decoded.get("members", {}).values()):
        item.pop("documentation", None)
    return decoded


def _read(file_path: str) -> bytes | None:
    for extension, unpack in ((".json", bytes), (".json.gz", gzip.decompress)):
        path = Path(file_path + extension)
        if path.is_file():
            return unpack(path.read_bytes())
    return None
