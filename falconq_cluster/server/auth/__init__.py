"""Authentication and authorization for every protocol: callers, roles and JSON web tokens."""
