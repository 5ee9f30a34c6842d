"""Patches that make moto handle launch templates as AWS does.

An instance gets the network interfaces that its template specifies, whereas unpatched moto creates new ones.
The template's own tags are not part of the template data.

The patches apply to the whole process and were written against moto 5.2.
"""

from collections.abc import Iterator
from typing import Any

from moto.ec2.models.launch_templates import LaunchTemplateBackend

_moto_create = LaunchTemplateBackend.create_launch_template


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute name and the replacement for each moto patch."""
    yield LaunchTemplateBackend, "create_launch_template", _create


def template_interfaces(instance: Any) -> list[dict[str, Any]]:
    """Return the network interface specifications of the instance's launch template, if it has a template."""
    tags = {tag["key"]: tag["value"] for tag in instance.get_tags()}
    if template := tags.get("aws:ec2launchtemplate:id"):
        version = instance.ec2_backend.get_launch_template(template).get_version(
            tags["aws:ec2launchtemplate:version"]
        )
        return list(version.data.get("NetworkInterfaces", []))
    return []


def _create(backend: Any, name: str, description: str, data: dict[str, Any], tags: dict[str, Any]) -> Any:
    given = data.pop("TagSpecifications", [])
    if other_specs := [spec for spec in given if spec["ResourceType"] != "launch-template"]:
        data["TagSpecifications"] = other_specs
    return _moto_create(backend, name, description, data, tags)
