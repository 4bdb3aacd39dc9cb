"""`Handle`: the base class of what a client returns for a path, such as a lock, a value or a topic.

A handle remembers the call that has made it, its `Recipe`.  Repeating that call gives a handle with the same settings that holds
nothing.  That is how a handle goes on in a forked child or on the next event loop, is pickled, and is made for each path of a
decorator (ADR 96).
"""

from collections.abc import Callable
from functools import wraps
from typing import Any, ClassVar, NamedTuple, Self, cast

from coord_core.client.core import Core
from coord_core.client.token import refuse_pickling
from coord_core.system import forks

#: The methods that make handles, by their unique names.  A recipe has the arguments that have reached such a method.  So it must
#: not be repeated with a subclass's override, which would change them a second time.
_METHODS: dict[str, Callable[..., Handle]] = {}


class Recipe(NamedTuple):
    """The call that has made a handle."""

    #: A client, or another handle.
    maker: Any
    method: str
    #: The arguments, without the path.
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def makes_handle[F: Callable[..., Handle]](method: F) -> F:
    """Decorate a method that returns a new handle: one of a client, whose first argument is the path, or one of a handle."""

    @wraps(method)
    def make(maker: Any, /, *args: Any, **kwargs: Any) -> Handle:
        handle = method(maker, *args, **kwargs)
        if not isinstance(maker, Handle):
            args = args[1:]
            kwargs.pop("path", None)
        handle._recipe = Recipe(maker, method.__name__, args, kwargs)
        return handle

    _METHODS[method.__name__] = make
    return cast(F, make)


def _repeat(recipe: Recipe, path: str) -> Any:
    """Make the handle of a recipe again, for `path`."""
    maker, method, args, kwargs = recipe
    if isinstance(maker, Handle):
        return _METHODS[method](maker if maker.path == path else maker._copy_for(path), *args, **kwargs)
    return _METHODS[method](maker, path, *args, **kwargs)


class Handle:
    """A resource at one path, as one client uses it."""

    #: None: the client has made this handle for its own use.  It stays in its process.
    _recipe: Recipe | None = None
    #: The private attributes that stay when the client gets a successor.  The public ones stay, too.
    _KEPT_FOR_SUCCESSOR: ClassVar[tuple[str, ...]] = ()

    def __init__(self, client: Core, path: str) -> None:
        self.path = path
        self._core = client
        self._full_path = client.url.namespace + path

    def __reduce__(self) -> tuple[Any, ...]:
        self._follow_successor()
        if self._recipe is None or self._is_in_use():
            refuse_pickling(f"a handle of {self.path} that is in use", "pass a new handle")
        recipe = self._recipe
        needs_subclass = recipe.method == "bus"  # it calls the client's `group`, which may change the path
        if not isinstance(recipe.maker, Handle) and not needs_subclass:
            recipe = recipe._replace(maker=recipe.maker._without_subclass())
        return _repeat, (recipe, self.path)

    @property
    def _client(self) -> Core:
        """The client in this process, and for this event loop."""
        if self._core.needs_successor():
            self._follow_successor()
        return self._core

    def _follow_successor(self) -> None:
        """In a forked child, or after the event loop was closed, start afresh with the client's new session.

        `_client` does it.  Call this in a method that uses other private attributes first, such as the owner.
        """
        if self._recipe is None or not self._core.needs_successor():
            return
        with forks.lock():
            if not self._core.needs_successor():
                return
            if self._core.is_inherited():
                forks.keep(vars(self).copy())
            fresh = vars(_repeat(self._recipe, self.path))
            vars(self).update({key: fresh[key] for key in fresh if key[0] == "_" and key not in self._KEPT_FOR_SUCCESSOR})

    def _copy_for(self, path: str) -> Self:
        """Return a new handle with the same settings.  Raises `InvalidRequest` if the path is not valid."""
        assert self._recipe is not None
        return cast(Self, _repeat(self._recipe, path))

    def _is_in_use(self) -> bool:
        """Return whether this handle holds something, waits, or has listeners.  A copy would lack that."""
        return False
