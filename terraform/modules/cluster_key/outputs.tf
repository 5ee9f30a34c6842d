output "arn" {
  description = "The ARN of the parameter that holds the cluster key."
  value       = aws_ssm_parameter.this.arn
}
