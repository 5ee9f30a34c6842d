mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { id = "ap-northeast-1" }
  }
  mock_data "aws_partition" {
    defaults = { partition = "aws", dns_suffix = "amazonaws.com" }
  }
  mock_resource "aws_ebs_volume" {
    defaults = { id = "vol-0123456789abcdef0" }
  }
  mock_resource "aws_launch_template" {
    defaults = { id = "lt-0123456789abcdef0" }
  }
  mock_resource "aws_network_interface" {
    defaults = { mac_address = "02:00:00:00:00:01", private_ip = "10.0.12.4" }
  }
}

variables {
  name    = "db-01"
  cluster = "test"
  zone    = "ap-northeast-1a"
  interfaces = [
    { subnet_id = "subnet-0", range = "10.0.3.0/24", address = "10.0.3.4" },
    { subnet_id = "subnet-1", range = "10.0.12.0/24", address = "10.0.12.4" },
  ]
  security_group_ids = ["sg-0"]
  image_id           = "ami-0"
  policy             = "{\"Version\":\"2012-10-17\",\"Statement\":[{\"Effect\":\"Allow\",\"Action\":[\"ec2:ReplaceRoute\"],\"Resource\":[\"arn:aws:ec2:ap-northeast-1:123456789012:route-table/rtb-0\"]}]}"
  parameters = {
    config = { name = "/kagemusha/test/cluster.toml", arn = "arn:aws:ssm:ap-northeast-1:123456789012:parameter/kagemusha/test/cluster.toml" }
    key    = { name = "/kagemusha/test/cluster.key", arn = "arn:aws:ssm:ap-northeast-1:123456789012:parameter/kagemusha/test/cluster.key" }
  }
  package = {
    source = "https://packages.example.com/kagemusha.deb"
    sha256 = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"
  }
}

run "a_node" {
  assert {
    condition     = aws_instance.this.metadata_options[0].http_tokens == "required" && aws_instance.this.metadata_options[0].http_put_response_hop_limit == 1
    error_message = "IMDSv2 is required, and answers reach the host alone."
  }
  assert {
    condition     = aws_network_interface.first.source_dest_check == false
    error_message = "The first interface takes packets for the virtual IP."
  }
  assert {
    condition     = aws_instance.this.root_block_device[0].encrypted && aws_ebs_volume.data.encrypted
    error_message = "Both volumes are encrypted."
  }
  assert {
    condition = {
      for each in aws_launch_template.interfaces.network_interfaces : each.device_index => each.network_interface_id
    } == { 0 = aws_network_interface.first.id, 1 = aws_network_interface.second.id }
    error_message = "It has both interfaces from the start."
  }
  assert {
    condition     = toset(aws_network_interface.second.private_ips) == toset(["10.0.12.4"])
    error_message = "The second comm path is another interface."
  }
  assert {
    condition = alltrue([
      for sent in ["From=10.0.12.4", "Gateway=10.0.12.1", "from 10.0.12.4 table 2", "0.0.0.0/0,10.0.12.1"] : strcontains(local.user_data, sent)
    ])
    error_message = "What is sent from the second interface's address leaves by it."
  }
  assert {
    condition     = strcontains(local.second_interface.network, "[Network]\nAddress=10.0.12.4/24\nKeepConfiguration=static\n")
    error_message = "systemd-networkd leaves a virtual address on the second interface alone."
  }
  assert {
    condition     = jsondecode(aws_iam_role_policy.agent[0].policy) == jsondecode(var.policy)
    error_message = "The agent's policy is the one that was given."
  }
  assert {
    condition = [for each in jsondecode(aws_iam_role_policy.first_boot[0].policy).Statement : [each.Action, each.Resource]] == [
      [["ssm:GetParameter"], [var.parameters.config.arn]]
    ]
    error_message = "A node reads its own cluster.toml and nothing else."
  }
  assert {
    condition = [
      for each in jsondecode(aws_iam_role_policy.first_key[0].policy).Statement : [each.Action, each.Resource, each.Condition]
      ] == [
      [["ssm:GetParameter"], [var.parameters.key.arn], { DateLessThan = { "aws:CurrentTime" = timeadd(terraform_data.created.output, "1h") } }]
    ]
    error_message = "It reads the cluster key for an hour from its creation, and never after."
  }
  assert {
    condition     = timecmp(terraform_data.created.output, timestamp()) <= 0 && terraform_data.created.triggers_replace == [aws_instance.this.id]
    error_message = "That hour begins when the instance is made, and again when another takes its place."
  }
  assert {
    condition     = output.data_disk == "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0123456789abcdef0"
    error_message = "The disk is named by its volume, however the kernel numbers it."
  }
}

run "with_an_instance_profile_of_yours_no_role_is_made" {
  command = plan
  variables {
    iam_instance_profile = "ours"
  }
  assert {
    condition     = aws_instance.this.iam_instance_profile == "ours" && length(aws_iam_role.this) == 0 && output.policies.agent == var.policy
    error_message = "It has that profile, and the output policies says what its role must allow."
  }
}

run "a_package_in_a_bucket_may_be_read" {
  variables {
    iam_role_path                 = "/clusters/"
    iam_role_permissions_boundary = "arn:aws:iam::123456789012:policy/bound"
    package = {
      source = "s3://example-packages/kagemusha.deb"
      sha256 = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"
    }
  }
  assert {
    condition     = jsondecode(aws_iam_role_policy.first_boot[0].policy).Statement[1].Resource == ["arn:aws:s3:::example-packages/kagemusha.deb"]
    error_message = "That object, and no other."
  }
  assert {
    condition     = aws_iam_role.this[0].path == "/clusters/" && aws_iam_role.this[0].permissions_boundary == "arn:aws:iam::123456789012:policy/bound"
    error_message = "An account's rules for roles are kept."
  }
}

run "a_pinned_ssm_agent_is_checked_at_the_first_boot" {
  command = plan
  variables {
    ssm_agent = {
      source = "https://packages.example.com/ssm.deb"
      sha256 = "fedcba9876543210fedcba9876543210fedcba9876543210fedcba9876543210"
    }
  }
  assert {
    condition     = jsondecode(local.settings["/etc/kagemusha/first-boot.json"]).ssm_agent == var.ssm_agent
    error_message = "Both are given to the program of the first boot, which checks them."
  }
}

run "everything_that_calls_out_takes_the_proxy_but_for_the_metadata_service" {
  command = plan
  variables {
    package = null
    proxy   = { url = "http://me:p%40ss@10.0.0.5:3128", except = ["ssm.ap-northeast-1.amazonaws.com"] }
  }
  assert {
    condition = alltrue([
      for unit in ["kagemusha", "kagemusha-first-boot", "amazon-ssm-agent"] : strcontains(
        join("", [for each in yamldecode(local.user_data).write_files : each.content if each.path == "/etc/systemd/system/${unit}.service.d/proxy.conf"]),
        "Environment=\"https_proxy=http://me:p%%40ss@10.0.0.5:3128\"\nEnvironment=\"no_proxy=169.254.169.254,fd00:ec2::254,localhost,127.0.0.1,ssm.ap-northeast-1.amazonaws.com\"\n"
      )
    ])
    error_message = "The agent, the first boot and the SSM agent have it, and ask the metadata service directly."
  }
}

run "a_newer_package_replaces_no_node" {
  variables {
    image_id        = "ami-1"
    root_volume_gib = 100
    package = {
      source = "https://packages.example.com/kagemusha-2.deb"
      sha256 = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"
    }
  }
  assert {
    condition     = aws_instance.this.ami == "ami-0" && aws_instance.this.root_block_device[0].volume_size == 16
    error_message = "Nodes are upgraded in place, never replaced by a new image or package."
  }
}

run "a_package_over_plain_http_is_refused" {
  command = plan
  variables {
    package = {
      source = "http://packages.example.com/kagemusha.deb"
      sha256 = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"
    }
  }
  expect_failures = [var.package]
}

run "two_interfaces_in_one_subnet_are_refused" {
  command = plan
  variables {
    interfaces = [
      { subnet_id = "subnet-0", range = "10.0.3.0/24", address = "10.0.3.4" },
      { subnet_id = "subnet-0", range = "10.0.3.0/24", address = "10.0.3.5" },
    ]
  }
  expect_failures = [var.interfaces]
}

run "wrong_values_are_refused" {
  command = plan
  variables {
    name            = "db_01"
    cluster         = "Test"
    zone            = "tokyo"
    image_id        = "debian-12"
    instance_type   = "large"
    data_volume_gib = 1.5
    root_volume_gib = 0
    kms_key_id      = "alias/ebs"
    files           = { "etc/motd" = "" }
    package         = { source = "https://packages.example.com/kagemusha.deb", sha256 = "" }
    ssm_agent       = { source = "https://packages.example.com/ssm.deb", sha256 = "" }
    proxy           = { url = "10.0.0.5:3128" }
    policy          = "{\"Version\":\"2012-10-17\",\"Statement\":[{\"Effect\":\"Allow\",\"Action\":\"ec2:*\",\"Resource\":\"*\"}]}"
    interfaces = [
      { subnet_id = "subnet-0", range = "10.0.3.0/24", address = "10.0.4.4" },
      { subnet_id = "subnet-1", range = "10.0.12.0/24", address = null },
    ]
    security_group_ids = []
    parameters = {
      config = { name = "config", arn = "arn:aws:ssm:ap-northeast-1:123456789012:parameter/config" }
      key    = { name = "/key", arn = "arn:aws:ssm:ap-northeast-1:123456789012:parameter/other" }
    }
  }
  expect_failures = [
    var.name, var.cluster, var.zone, var.image_id, var.instance_type, var.data_volume_gib, var.root_volume_gib,
    var.kms_key_id, var.files, var.parameters, var.package, var.ssm_agent, var.proxy, var.policy, var.interfaces, var.security_group_ids,
  ]
}

run "iops_and_throughput_reach_the_data_volume" {
  variables {
    data_volume_gib        = 100
    data_volume_iops       = 16000
    data_volume_throughput = 1000
  }
  assert {
    condition     = aws_ebs_volume.data.iops == 16000 && aws_ebs_volume.data.throughput == 1000
    error_message = "The volume has the requested IOPS and throughput."
  }
}

run "iops_beyond_500_per_gib_are_refused" {
  command = plan
  variables {
    data_volume_gib  = 20
    data_volume_iops = 10001
  }
  expect_failures = [var.data_volume_iops]
}

run "throughput_beyond_a_quarter_of_the_iops_is_refused" {
  command = plan
  variables {
    data_volume_throughput = 751
  }
  expect_failures = [var.data_volume_throughput]
}
