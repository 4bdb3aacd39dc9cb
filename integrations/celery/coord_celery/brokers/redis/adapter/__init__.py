"""Uses the internals of kombu's Redis transport."""
