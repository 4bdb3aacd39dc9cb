"""How the plugin reaches the cluster, and where it stores things there.

link.py     `app.coord_link`: gives each process its client, according to its role
paths.py    the paths that belong to a task or an app
cleanup.py  a background thread that cleans up, for threads that must not block
revoked.py  the record of revoked tasks
"""
