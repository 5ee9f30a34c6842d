"""The options for clients outside the VPC, which `kage aws setup` and `kage protect` share."""

from argparse import ArgumentParser

from agent.cli.parser.values import address, folded, identifier


def add_entry_point_options(parser: ArgumentParser, verb: str) -> None:
    """Add `--elastic-ip`, `--dns-name` and `--target-group`. Their help texts start with `verb`."""
    for option, parse, metavar, subject in (
        ("--elastic-ip", _elastic_ip, "ADDRESS", "Elastic IP (address or allocation ID)"),
        ("--dns-name", _dns_name, "NAME[:ZONE_ID]", "name in Route 53"),
        ("--target-group", _target_group, "GROUP", "load balancer target group (name or ARN)"),
    ):
        parser.add_argument(
            option, type=parse, metavar=metavar, help=f"{verb} this {subject} at the active node"
        )


def _elastic_ip(text: str) -> str:
    pattern = r"eipalloc-[0-9a-f]{8,17}|[0-9.]+"
    name = identifier(text, pattern, "Elastic IP", "an IPv4 address or an allocation ID")
    return name if name.startswith("eipalloc-") else str(address(name))


def _dns_name(text: str) -> str:
    name, colon, zone = folded(text).partition(":")
    pattern = r"([a-z0-9_][a-z0-9_-]{0,62}\.)+[a-z][a-z0-9-]{0,62}(:Z[A-Z0-9]{1,31})?"
    name = name.lower().removesuffix(".")
    return identifier(name + colon + zone, pattern, "name", "a DNS name such as app.example.com")


def _target_group(text: str) -> str:
    pattern = r"[A-Za-z0-9-]{1,32}|arn:[a-z-]+:elasticloadbalancing:[a-z0-9-]+:\d{12}:targetgroup/[\w/-]+"
    return identifier(text, pattern, "target group", "the name or the ARN of a target group")
