"""The blocking client.  Each method runs the async method of the same name, and waits for its result.

`scripts/blocking.py` writes most files here from the async classes: `client`, `bus`, and one for each file of `client/resources`
with a public class.  Written by hand:

- `bridge`: `Bridge`, which runs the async client on a thread of its own (`threads`), and the base classes of the resources.
- `base_client`: making and closing a `Client`.
- `by_hand`: the bodies of the few generated methods that do more than run their async method.
- `connecting`: `connect` and `attach`.  `lock_handle`: the base class of locks and semaphores, `Grant` and `Attempt`.
- `watch`, `subscription`, `leadership`: iterators and context managers.
"""
