mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { id = "ap-northeast-1" }
  }
}

variables {
  name                 = "test"
  virtual_ip           = "10.1.0.10/32"
  virtual_ip_interface = "eni-0000000000000000a"
  zones = {
    a = {
      zone    = "ap-northeast-1a", public = "10.0.0.0/24", app = "10.0.1.0/24"
      cluster = "10.0.3.0/24", replication = "10.0.12.0/24"
    }
    c = {
      zone    = "ap-northeast-1c", public = "10.0.8.0/24", app = "10.0.4.0/24"
      cluster = "10.0.6.0/24", replication = "10.0.14.0/24"
    }
  }
}

run "two_zones_get_subnets_routes_and_nat_gateways" {
  assert {
    condition     = toset([for each in aws_route.virtual_ip : each.destination_cidr_block]) == toset(["10.1.0.10/32"]) && length(aws_route.virtual_ip) == 2
    error_message = "The route table of each app subnet must have a route to the virtual IP."
  }
  assert {
    condition     = aws_subnet.this["replication-c"].cidr_block == "10.0.14.0/24" && aws_subnet.this["replication-c"].availability_zone == "ap-northeast-1c"
    error_message = "Each subnet must have its configured zone and range."
  }
  assert {
    condition     = alltrue([for key in ["a", "c"] : aws_route.out_of_nodes[key].nat_gateway_id == aws_nat_gateway.this[key].id])
    error_message = "Nodes must use the NAT gateway in their own zone."
  }
  assert {
    condition     = alltrue([for each in aws_subnet.this : !each.map_public_ip_on_launch])
    error_message = "No subnet may assign public addresses automatically."
  }
  assert {
    condition     = length(aws_default_security_group.closed.ingress) == 0 && length(aws_default_security_group.closed.egress) == 0
    error_message = "The VPC's default security group must have no rules."
  }
  assert {
    condition     = output.transit_gateway_id == null && length(aws_ec2_transit_gateway.this) == 0
    error_message = "No transit gateway may be created without on_premises_ranges."
  }
}

run "apply_does_not_change_existing_route_targets" {
  variables {
    virtual_ip_interface = "eni-0000000000000000c"
  }

  assert {
    condition     = toset([for each in aws_route.virtual_ip : each.network_interface_id]) == toset(["eni-0000000000000000a"])
    error_message = "Changing virtual_ip_interface must not change existing routes."
  }
}

run "on_premises_ranges_add_transit_gateway_routes" {
  variables {
    on_premises_ranges = ["192.168.0.0/16", "172.16.0.0/12"]
  }

  assert {
    condition     = aws_ec2_transit_gateway_route.virtual_ip["this"].destination_cidr_block == "10.1.0.10/32"
    error_message = "The transit gateway must have a route to the virtual IP."
  }
  assert {
    condition     = length(aws_route.app_to_on_premises) == 4 && length(aws_route.nodes_to_on_premises) == 4
    error_message = "Both zones must have return routes to both on-premises networks."
  }
}

run "virtual_ip_routes_can_be_left_to_cluster_module" {
  command = plan
  variables {
    virtual_ip_routed    = false
    virtual_ip_interface = null
  }
  assert {
    condition     = length(aws_route.virtual_ip) == 0
    error_message = "No route to the virtual IP may be created, because it would conflict with the cluster module's route."
  }
}

run "routes_without_target_interface_are_rejected" {
  command = plan
  variables {
    virtual_ip_interface = null
  }
  expect_failures = [var.virtual_ip_routed]
}

run "virtual_ip_inside_vpc_is_rejected" {
  command = plan
  variables {
    virtual_ip = "10.0.1.10/32"
  }
  expect_failures = [var.virtual_ip]
}

run "virtual_ip_with_short_prefix_is_rejected" {
  command = plan
  variables {
    virtual_ip = "10.1.0.0/24"
  }
  expect_failures = [var.virtual_ip]
}

run "single_zone_is_rejected" {
  command = plan
  variables {
    zones = {
      a = {
        zone    = "ap-northeast-1a", public = "10.0.0.0/24", app = "10.0.1.0/24"
        cluster = "10.0.3.0/24", replication = "10.0.12.0/24"
      }
    }
  }
  expect_failures = [var.zones]
}

run "subnet_outside_vpc_is_rejected" {
  command = plan
  variables {
    zones = {
      a = {
        zone    = "ap-northeast-1a", public = "10.0.0.0/24", app = "10.0.1.0/24"
        cluster = "10.0.3.0/24", replication = "10.0.12.0/24"
      }
      c = {
        zone    = "ap-northeast-1c", public = "10.0.8.0/24", app = "10.9.4.0/24"
        cluster = "10.0.6.0/24", replication = "10.0.14.0/24"
      }
    }
  }
  expect_failures = [var.zones]
}

run "default_route_as_on_premises_range_is_rejected" {
  command = plan
  variables {
    on_premises_ranges = ["0.0.0.0/0"]
  }
  expect_failures = [var.on_premises_ranges]
}

run "vpc_range_with_host_bits_is_rejected" {
  command = plan
  variables {
    vpc_range = "10.0.0.1/16"
  }
  expect_failures = [var.vpc_range]
}

run "invalid_name_and_interface_are_rejected" {
  command = plan
  variables {
    name                 = "Test cluster"
    virtual_ip_interface = "eth0"
  }
  expect_failures = [var.name, var.virtual_ip_interface]
}
