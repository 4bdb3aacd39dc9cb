"""The plugin's settings."""
