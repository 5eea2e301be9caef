"""Detection of a replica that wrote different bytes."""
