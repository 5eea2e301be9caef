"""What a node observes and reports: activity, metrics and events."""
