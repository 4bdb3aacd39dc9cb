"""The code that uses or replaces internals of kombu's Redis transport.  `coord_celery/adapter/releases.py` lists them.

unacked.py   where kombu keeps queued and unacknowledged messages
full.py      recognises a Redis that is at its `maxmemory`
faults.py    acknowledges and requeues messages although Redis restarts, stalls, fails over or is full
leases.py    stores which worker has which unacknowledged message
scripts.py   the commands that take, record, acknowledge and requeue messages
fetching.py  takes messages with these commands
support.py   finds out whether a transport and its Redis support them
writing.py   writes a message with the beat's script, or to the front of a queue
sentinel.py  moves a connection that publishes to the master that Sentinel names now
"""
