"""`celery beat -S coord`: any number of beats run, and one of them publishes.

    scheduler        the scheduler that Celery's beat runs: publishes due tasks while this beat leads
    election         lets this process take part in the election of the leader
    plan             the leader's view of the schedule: the next due times, and the stored progress of each entry
    due_times        calculates due times, and which missed due times are published
    broker           the broker connection, and what a failed publish means
    published_once   lets Redis accept each task only once
    stored_progress  the progress of all entries, as the cluster stores it
    records          reads what the cluster stores, and signs added entries
    sharded_map      a dictionary in the cluster
    entries          `BeatEntries`: adds and removes entries while beats run
    run_now          asks the leader to publish an entry at once
    django_entries   warns of periodic tasks of django-celery-beat, which are not published
    settings         the app's settings

The leader does the following for all entries of a shard (`sharded_map`) that are due at the same time:

    1  store their due times as open; refused if another beat has written meanwhile       one round trip
    2  publish the tasks; the task id is a hash of entry and due time
    3  store that they are published, together with the next ones of the shard            one round trip

The next leader finds the due times that are still open, and publishes them again under the same task ids.  Redis ignores those
that it has.
"""
