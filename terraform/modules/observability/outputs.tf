output "topic_arn" {
  description = "The ARN of the SNS topic for notices and alarms."
  value       = aws_sns_topic.this.arn
}

output "namespace" {
  description = "The CloudWatch namespace of the agents' metrics."
  value       = var.namespace
}
