"""Redis as the broker.

restart.py        keeps a worker running if Redis restarts, stalls or drops a connection
redelivery/       the lease: the messages of a silent worker come back soon, and those of a healthy worker never
safe_fetching.py  a full Redis ends no worker, and with `coord_safe_redis` a killed worker loses no message
support.py        decides whether a worker has the lease and safe fetching
adapter/          the changes to kombu's channel, and the scripts, that these need
"""
