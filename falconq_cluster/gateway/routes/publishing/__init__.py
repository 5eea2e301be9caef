"""Routes that publish, and that read or change what was published."""
