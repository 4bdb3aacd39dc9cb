"""What a worker's main process and its pool processes share.

- `shared_state`: the lease, and a *slot* in which each pool process, or *child*, records its session and its loss policy.
- `contact`: whether the worker can reach the cluster.
- `watchdog`: stops pool processes before their lease ends.
- `stoppable`: stops a task with an exception, in the pools that have no processes.
- `programs`: finds and kills the programs that a run has started.
- `processes`: signals a process through a pidfd.
- `visibility`: finds out whether /proc hides the pool processes from their worker.
- `deferred_acks`: lets a pool process have its message acknowledged when its task starts, by the name of its *delivery*.
- `arrival_order`: lets tasks request their lock in the order of their arrival.
- `time_limits`: tells a pool process how long its task may take.
"""
