"""The declaration of a task, and what follows from that alone.  Nothing here depends on the task classes or on a worker.

- `options`: the options of a task.  `rules`: what follows from them.  `limit`: `Limit`.  `declaration`: checks a task class.
- `lazy_bodies`: refuses an `async def` function or a generator that nothing runs.  `stacked`: refuses a second decorator.
- `call_key`: the key of a call.  `key_text`, `values`, `models`: how arguments become a part of it.
- `hashed_keys`: the setting `coord_hash_keys`.  `old_key`: the key of a call in release 0.9.
- `parameters`, `wrappers`, `pass_through`: find the arguments of a call by their names.
- `needs`: the locks, permits and rates of a call, and the queue in which it waits for them.
"""
