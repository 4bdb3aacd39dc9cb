"""What the plugin does for particular brokers."""
