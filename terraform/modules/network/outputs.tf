output "vpc_id" {
  description = "The ID of the VPC."
  value       = aws_vpc.this.id
}

output "subnet_ids" {
  description = "The subnet IDs, keyed by purpose and zone, such as app-a. They become available only after the subnets' outbound routes exist."
  value       = { for key, each in aws_subnet.this : key => each.id }

  # An instance installs packages as soon as it boots, and creating a NAT gateway takes longer than a boot.
  depends_on = [
    aws_route.internet,
    aws_route.out_of_app,
    aws_route.out_of_nodes,
    aws_route_table_association.public,
    aws_route_table_association.app,
    aws_route_table_association.cluster,
    aws_route_table_association.replication,
    aws_vpc_endpoint.gateway,
  ]
}

output "app_route_table_ids" {
  description = "The IDs of the route tables that route clients to the virtual IP, keyed by zone. Pass them to the route kit."
  value       = { for key, each in aws_route_table.app : key => each.id }
}

output "virtual_ip_routes" {
  description = "The IDs of the routes to the virtual IP. Pass them to each node's `routes`, so that the instances are destroyed first: a running agent recreates a missing route."
  value       = [for each in aws_route.virtual_ip : each.id]
}

output "public_route_table_id" {
  description = "The ID of the route table of the NAT gateways' subnets."
  value       = aws_route_table.public.id
}

output "transit_gateway_id" {
  description = "The ID of the transit gateway, or null if there is none."
  value       = one([for each in aws_ec2_transit_gateway.this : each.id])
}
