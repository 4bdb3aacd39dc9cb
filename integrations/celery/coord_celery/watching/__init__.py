"""Shows operators what the tasks do."""
