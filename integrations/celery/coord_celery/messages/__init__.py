"""The messages of tasks."""
