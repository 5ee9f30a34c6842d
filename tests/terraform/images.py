"""Registers images on the mock AWS server that look like Debian's official AMIs."""

from typing import TYPE_CHECKING

from moto.ec2 import ec2_backends

if TYPE_CHECKING:
    from mypy_boto3_ec2 import EC2Client

ACCOUNT, DEBIAN = "123456789012", "136693071363"  # The account IDs of moto and of Debian.


def register_debian_images(ec2: EC2Client) -> dict[str, str]:
    """Register a Debian image for each architecture in the client's region. Return the IDs by
    architecture.
    """
    images = {}
    for architecture in ("amd64", "arm64"):
        name = f"debian-12-{architecture}-20261201"
        images[architecture] = ec2.register_image(Name=name, RootDeviceName="/dev/xvda")["ImageId"]
        ec2_backends[ACCOUNT][ec2.meta.region_name].amis[images[architecture]].owner_id = DEBIAN
    return images
