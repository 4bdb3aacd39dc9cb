"""The connection to the cluster, and the plugin's paths in it."""
