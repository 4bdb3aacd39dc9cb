"""Publishes singleton tasks, and reserves their keys until they run.  Debounces calls, and finds the task of a key."""
