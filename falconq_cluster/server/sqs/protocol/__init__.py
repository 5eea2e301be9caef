"""The wire formats of AWS that SQS uses: errors, the JSON and Query protocols, and Signature Version 4."""
