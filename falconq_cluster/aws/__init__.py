"""What all AWS services share on the wire: errors, the JSON and Query protocols, and Signature Version 4."""
