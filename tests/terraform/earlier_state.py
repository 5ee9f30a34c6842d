"""Converts a Terraform state into the state that a released version of the modules would have written."""

from typing import Any


def remove_new_tags(state: dict[str, Any]) -> None:
    """Remove the `kagemusha:…` tags, with which the modules tell a new deployment from a released one."""
    for resource in state["resources"]:
        for attributes in (instance["attributes"] for instance in resource["instances"]):
            for tags in filter(None, map(attributes.get, ("tags", "tags_all"))):
                for name in [name for name in tags if name.startswith("kagemusha:")]:
                    del tags[name]
