"""Sensors: they wait for a lock, for leadership or for a message."""
