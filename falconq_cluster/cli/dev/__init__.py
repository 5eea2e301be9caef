"""A local cluster for trying FalconQ and for development."""
