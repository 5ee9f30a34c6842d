mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { id = "ap-northeast-1" }
  }
  mock_resource "aws_sns_topic" {
    defaults = { arn = "arn:aws:sns:ap-northeast-1:123456789012:test-kagemusha" }
  }
}

variables {
  cluster     = "test"
  nodes       = { "db-01" = "i-0000000000000000a", "db-02" = "i-0000000000000000c" }
  hierarchies = ["groupware"]
}

run "alarms_cover_hierarchies_nodes_and_instances" {
  assert {
    condition     = aws_cloudwatch_metric_alarm.in_service["groupware"].treat_missing_data == "breaching" && aws_cloudwatch_metric_alarm.in_service["groupware"].statistic == "Maximum"
    error_message = "The alarm must fire if no node runs the hierarchy, or if the metric is missing."
  }
  assert {
    condition     = aws_cloudwatch_metric_alarm.in_service["groupware"].dimensions == tomap({ Cluster = "test", Hierarchy = "groupware" })
    error_message = "The alarm must use the dimensions that the agents publish."
  }
  assert {
    condition     = aws_cloudwatch_metric_alarm.alone["db-02"].threshold == 2 && length(aws_cloudwatch_metric_alarm.impaired) == 2
    error_message = "There must be an alarm for a missing peer, and a status check alarm for each instance."
  }
  assert {
    condition     = length(aws_sns_topic_subscription.email) == 0
    error_message = "No subscription may be created without emails."
  }
}

run "emails_are_subscribed_to_topic" {
  variables {
    emails = ["ops@example.com"]
  }
  assert {
    condition     = aws_sns_topic_subscription.email["ops@example.com"].topic_arn == output.topic_arn
    error_message = "Each address in emails must be subscribed to the topic."
  }
}

run "invalid_values_are_rejected" {
  command = plan
  variables {
    cluster     = "Test"
    nodes       = { "db-01" = "i-0000000000000000a" }
    hierarchies = []
    namespace   = "AWS/EC2"
    emails      = ["ops"]
  }
  expect_failures = [var.cluster, var.nodes, var.hierarchies, var.namespace, var.emails]
}
