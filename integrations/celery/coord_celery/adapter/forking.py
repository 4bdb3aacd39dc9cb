"""Gives a forked process fresh locks for cached properties.

kombu's `cached_property`, which Celery uses too, has one lock for all instances of a class, and takes it at each read.  A thread of
the plugin holds such locks while it connects to the broker.  A child that is forked at that moment does not have this thread, so it
would wait for ever in `delay`.
"""

import os
import sys
from collections.abc import Iterator
from functools import cache

from kombu.utils.objects import cached_property

_PACKAGES = ("celery.", "kombu.")


@cache
def renew_locks_after_forks() -> None:
    """Renew the locks in each child that this process forks from now on.  A second call changes nothing."""
    os.register_at_fork(after_in_child=_renew_locks)


def _renew_locks() -> None:
    for owner in _with_subclasses(_classes_of_packages()):
        for attribute in vars(owner).values():
            if issubclass(type(attribute), cached_property):
                attribute.lock = type(attribute.lock)()  # gevent and eventlet have another class of locks


def _classes_of_packages() -> Iterator[type]:
    modules = [module for name, module in sys.modules.copy().items() if name.startswith(_PACKAGES)]
    for module in filter(None, modules):
        for value in vars(module).values():
            is_class = issubclass(type(value), type)  # `isinstance` would evaluate Celery's proxies
            if is_class and value.__module__ == module.__name__:
                yield value


def _with_subclasses(classes: Iterator[type]) -> set[type]:
    """Return the classes and all that derive from them, such as a program's own transport."""
    found: set[type] = set()
    pending = list(classes)
    while pending:
        each = pending.pop()
        if each not in found:
            found.add(each)
            pending.extend(type.__subclasses__(each))
    return found
