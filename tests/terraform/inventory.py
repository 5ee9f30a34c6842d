"""Prints, as JSON, the IDs of all AWS resources of each type that the lab creates."""

import json
from typing import Any

import boto3

LIST_OPERATIONS = [  # Service, operation, key of the list in the response, and key of each item's ID.
    ("cloudwatch", "describe_alarms", "MetricAlarms", "AlarmName"),
    ("cloudwatch", "list_dashboards", "DashboardEntries", "DashboardName"),
    ("dynamodb", "list_tables", "TableNames", None),
    ("ec2", "describe_addresses", "Addresses", "AllocationId"),
    ("ec2", "describe_internet_gateways", "InternetGateways", "InternetGatewayId"),
    ("ec2", "describe_launch_templates", "LaunchTemplates", "LaunchTemplateId"),
    ("ec2", "describe_network_interfaces", "NetworkInterfaces", "NetworkInterfaceId"),
    ("ec2", "describe_route_tables", "RouteTables", "RouteTableId"),
    ("ec2", "describe_security_groups", "SecurityGroups", "GroupId"),
    ("ec2", "describe_subnets", "Subnets", "SubnetId"),
    ("ec2", "describe_transit_gateways", "TransitGateways", "TransitGatewayId"),
    ("ec2", "describe_volumes", "Volumes", "VolumeId"),
    ("ec2", "describe_vpcs", "Vpcs", "VpcId"),
    ("elbv2", "describe_load_balancers", "LoadBalancers", "LoadBalancerArn"),
    ("elbv2", "describe_target_groups", "TargetGroups", "TargetGroupArn"),
    ("iam", "list_instance_profiles", "InstanceProfiles", "InstanceProfileName"),
    ("iam", "list_roles", "Roles", "RoleName"),
    ("route53", "list_hosted_zones", "HostedZones", "Id"),
    ("s3", "list_buckets", "Buckets", "Name"),
    ("sns", "list_topics", "Topics", "TopicArn"),
    ("ssm", "describe_parameters", "Parameters", "Name"),
]
# States in which AWS still lists a resource for a while after its deletion.
DELETED_STATES = {"terminated", "deleted"}


def main() -> None:
    """List the resources of each type and print them."""
    client: Any = boto3.client  # Type stubs are not installed for all of these services.
    found = {}
    for service, operation, list_key, name in LIST_OPERATIONS:
        listed = getattr(client(service), operation)()[list_key]
        found[f"{service} {list_key}"] = sorted(item if name is None else item[name] for item in listed)
    ec2 = boto3.client("ec2")
    found["ec2 Snapshots"] = [
        item["VolumeId"] for item in ec2.describe_snapshots(OwnerIds=["self"])["Snapshots"]
    ]
    found["ec2 NatGateways"] = [
        item["NatGatewayId"]
        for item in ec2.describe_nat_gateways()["NatGateways"]
        if item["State"] not in DELETED_STATES
    ]
    found["ec2 Endpoints"] = [
        item["VpcEndpointId"]
        for item in ec2.describe_vpc_endpoints()["VpcEndpoints"]
        if item["State"] not in DELETED_STATES
    ]
    found["ec2 Instances"] = [
        item["InstanceId"]
        for reservation in ec2.describe_instances()["Reservations"]
        for item in reservation["Instances"]
        if item["State"]["Name"] not in DELETED_STATES
    ]
    print(json.dumps(found))


if __name__ == "__main__":
    main()
