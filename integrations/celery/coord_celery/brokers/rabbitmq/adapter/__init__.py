"""Uses the internals of kombu and py-amqp."""
