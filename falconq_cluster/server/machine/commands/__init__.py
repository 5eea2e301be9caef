"""What can be proposed to the log: operations, their results, and the stored bytes of both."""
