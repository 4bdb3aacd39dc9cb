"""coord: locks, leader elections, groups, topics and small shared values for Python programs, replicated by Raft.

    client = coord_core.connect("coord://h1:7400,h2:7400,h3:7400/app")
    with client.lock("/jobs/nightly") as grant:  # one process at a time
        print("fencing token", grant.token)

`Client` has a method for each kind of resource, and `AsyncClient` the same for asyncio. `coord_core.errors` lists the errors
and what to do about them.

`exports` has the public names.  They are imported when one of them is first used, so that `import coord_core` is quick.
"""

import atexit
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from coord_core.errors import *  # noqa: F403 -- at once, because a program may only catch errors

__version__ = "0.10.0"


class _AtExit:
    """Closes the clients that the program has left open, after all `atexit` functions: those may still work under a lock.

    Python calls the functions in reverse order of registration, and drops them when all have run.
    """

    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True  # a `multiprocessing` child drops the `atexit` functions without calling them

    def __del__(self) -> None:
        # If an `atexit` function is the first to import coord, Python drops this object without a call, and no other code runs.
        is_exiting = self._is_exiting or sys._getframe().f_back is None
        bridge = sys.modules.get("coord_core.client.blocking.bridge")
        if is_exiting and bridge is not None:
            bridge.close_all()


atexit.register(_AtExit())

# With `-X lazy_imports=all`, the imports in coord's own modules stay eager.  The modules install hooks when they are imported, and
# a deferred import could run in the garbage collector, in a signal handler, or on the client's thread while another one forks.
# SQLAlchemy, which stores a node's data, does not work with lazy imports.
if sys.version_info >= (3, 15) and sys.get_lazy_imports() == "all":
    _programs_filter = sys.get_lazy_imports_filter()

    def _may_be_lazy(importer: str | None, *imported: object) -> bool:
        if importer is not None and importer.partition(".")[0] in (__name__, "sqlalchemy"):
            return False
        return _programs_filter is None or _programs_filter(importer, *imported)

    sys.set_lazy_imports_filter(_may_be_lazy)


if TYPE_CHECKING:
    from coord_core import errors as errors
    from coord_core.exports import *  # noqa: F403
else:  # hidden from type checkers, which would otherwise accept any attribute name

    def __getattr__(name: str) -> object:
        # The import system also looks up submodules here, before it imports them.
        if name == "__all__" or not (name.startswith("_") or find_spec(f"{__name__}.{name}")):
            exports = import_module("coord_core.exports")
            # `vars` would return placeholders for lazy imports, if the program has replaced the filter above.
            public = {each: getattr(exports, each) for each in dir(exports) if not each.startswith("_")}
            # Keep the names that the program has replaced, for example with a mock.
            globals().update({**public, **globals()}, __all__=list(public))
            if name in globals():
                return globals()[name]
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
