"""The blocking client.  Each method runs the async method of the same name, and waits for its result.

`scripts/blocking.py` writes most files here from the async classes: `client`, `bus`, and one for each file of `client/resources`
with a public class.  Written by hand:

- `bridge`: `Bridge`, which runs the async client on a thread of its own (`threads`), and the base class of the resources.
- `connecting`: `connect` and `attach`.  `lock_handle`: the base class of locks and semaphores.
- `watch`, `subscription`, `leadership`, `attempt`: iterators and context managers.
"""
