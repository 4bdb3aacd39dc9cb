"""An Airflow provider for locks, leader elections and topics.  Users read the README beside this package.

    hooks/coord         `CoordHook`: the connection, and calls to the cluster from within one task
    decorators          `@locked` holds a lock while the function of a task runs
    child_process       checks a `@locked` function in a process that a task has started
    stopper             stops code that has lost its lock, and the processes that it has started
    sections            `locked_section` holds locks while the tasks of a `with` block run
    operators/          take and release locks and permits, resign, publish messages
    sensors/            wait in a worker for a lock, for permits, for leadership or for a message
    triggers/           the same in the triggerer
    sensors/candidacy   keeps a DAG run or a task in an election between two checks
    sensors/topic_group remembers which sensor of a consumer group has which message
    fence               checks within a task that its lock or leadership is still valid
    plugins/            the status page, the check for paused DAGs, events for a topic, and the listener for sections
    runs/               takes, renews and releases the locks and the mark of a DAG run
    guard               lets the tasks of a section work only while their run has the lock
    templates           checks and converts arguments that Airflow renders
    session             the detached session that holds the locks of a task instance
    section_end         ends a lock or leadership when the processes of its tasks have ended
    holding             names the lock or the permits that a task has taken for the next tasks
    hold_limit          limits how long a DAG run keeps a lock after the task that took it
    leader_check        decides whether a DAG run may continue
    policy              `leader_only`, or `[coord] election`: a cluster policy that gives each DAG a `LeaderSensor`
    watchers            lets the asset watchers of a DAG follow its election
    standby             stops the tasks after a `LeaderSensor` that has not passed
    mark_guard          keeps `max_active_runs=1` across deployments, for the tasks after a `LeaderSensor`
    parsing             makes sure that protected tasks start in a Python process, when a DAG's file has been read
    stubs               adds the tasks that check a `LeaderSensor` for a task in another language
    intervals           names the interval that a DAG run claims
    twins               tells the claim of a DAG run from that of a run in another deployment with the same name
    get_provider_info   describes this package to Airflow
    default_args        what the tasks that coord adds inherit
    internals           all that Airflow does not document, such as running a check before the code of a task

Rule: Airflow parses DAG files again and again.  So the modules that DAG files import open no connection, and load neither the
client nor a trigger.  The functions that need those import them (`coord_core` loads its names when they are first used).
"""
