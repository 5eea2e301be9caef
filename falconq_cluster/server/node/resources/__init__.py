"""The memory, the open files and the sockets of a node's process."""
