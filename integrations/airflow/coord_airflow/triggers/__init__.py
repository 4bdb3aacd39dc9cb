"""Triggers: they wait in the triggerer for a lock, for permits, for leadership or for a message."""
