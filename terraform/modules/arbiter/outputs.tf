output "table" {
  description = "The keys and values for the [arbiter] table of cluster.toml."
  value = var.kind == "dynamodb" ? {
    kind  = "dynamodb"
    table = aws_dynamodb_table.this[0].name
    } : {
    kind   = "s3"
    bucket = aws_s3_bucket.this[0].bucket
  }
}

output "arn" {
  description = "The ARN of the table or bucket, for the nodes' IAM policy."
  value       = var.kind == "dynamodb" ? aws_dynamodb_table.this[0].arn : aws_s3_bucket.this[0].arn
}
