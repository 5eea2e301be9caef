"""What each operation does when it is applied."""
