"""Decorators that configure the blocking form of an async method.  `scripts/blocking.py` reads them."""

from collections.abc import Callable


def finishes[F: Callable[..., object]](method: F) -> F:
    """Mark a method that releases something: it runs to its end even if the caller of its blocking form is interrupted (Ctrl-C)."""
    return method


def ends[F: Callable[..., object]](method: F) -> F:
    """As `finishes`, and the blocking form does nothing if the client is closed, because that has ended the same thing."""
    return method


def undone_by[F: Callable[..., object]](name: str) -> Callable[[F], F]:
    """Name the method that undoes the call if the caller of the blocking form is interrupted.

    It is a method of the result, or, if the result has none, of the same handle.
    """
    return lambda method: method
