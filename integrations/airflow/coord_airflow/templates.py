"""Checks arguments that are templates: `template` and `path_template` when a DAG's file is parsed, `text` when the task runs.

An argument must name the same lock in each run of a task, and for all tasks that mean the same thing.  Two things can prevent that:

- An f-string contains the text of an Airflow object, such as `MappedArgument(...)`: its value is known only when the task runs.
- With `render_template_as_native_obj`, Airflow turns the text "20260101" into a number.  So `text` turns numbers and dates back.

Rule: a path is refused early only if the client would refuse it in every run.  DAG files don't import the client, so
`_find_path_problem` repeats its rules; a test compares the two.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import date, time
from decimal import Decimal
from pathlib import PurePath
from typing import Any
from uuid import UUID

import jinja2
from jinja2.nodes import Output, TemplateData

from coord_core.errors import InvalidRequest
from coord_core.protocol.base import PATH_BYTES_MAX

#: The text of an object whose value is known only when the task runs, or of another object, such as `<function load at 0x7f...>`.
_OBJECT_REPR = re.compile(
    r"MappedArgument\(|XComArg\(|<(?:Task|Mapped)\(\w+\): |<(?:DAG:|class) |\w+\.partial\(|<[^<>]* at 0x[0-9a-f]+>|_TaskDecorator\("
)
#: The text of the output of a task.  Airflow replaces it with the output when the task runs.
_XCOM_TEMPLATE = re.compile(r"\{\{ task_instance\.xcom_pull\(task_ids='([^']+)', dag_id='[^']*'(?:, key='[^']*')?\) \}\}")
#: Types whose values are converted back to the text that a template would produce.
_TEXT_TYPES = (str, int, float, Decimal, date, time, UUID, PurePath)
#: Placeholder for a part of a template that is known only when the task runs.  That part may be empty.
_PLACEHOLDER = "\ufffc"
#: Matches the rest of a text from the first character that may have a special meaning under a DAG's template options: a custom
#: delimiter, or a quote around a native object.
_CUSTOM_SYNTAX = re.compile(r"""[\[<($%@#'"].*""", re.DOTALL)


def template[T](argument: str, given: T, task: Any = None) -> T:
    """Return an argument that Airflow will render.  Raises `InvalidRequest` if it has the text of an object instead of its value.

    `task`: the operator that has the argument.  It will run after the tasks whose outputs an f-string contains.  None: the argument
    is that of a decorated function, and can use the function's arguments.
    """
    for part in _iter_strings(given):
        if found := _OBJECT_REPR.search(part):
            raise _f_string_error(argument, part, found.start(), in_function=task is None)
        for found in _XCOM_TEMPLATE.finditer(part):
            if task is None:
                raise _f_string_error(argument, part, found.start(), in_function=True)
            source = None if task.get_dag() is None else task.get_dag().task_dict.get(found[1])
            if source is None:
                continue
            if source.is_mapped or source.get_closest_mapped_task_group() is not None:
                raise _f_string_error(argument, part, found.start())  # the text would contain the outputs of all mapped instances
            task.set_upstream(source)
    return given


def path_template[T](argument: str, given: T, task: Any = None, *, below: str = "") -> T:
    """`template` for the path of a lock, a semaphore, an election or a topic.  Also refuses what can't become a valid path.

    `below`: the argument is a name below this path, which ends with a slash.  It may be None, and slashes at its ends are ignored.
    """
    template(argument, given, task)
    # Airflow resolves such an object (a task's output, for example) at run time.
    is_resolved = hasattr(given, "resolve") and not isinstance(given, PurePath)
    if is_resolved or (callable(given) and task is not None) or (below and given is None):
        return given
    path = _fixed_parts(argument, given, task) if isinstance(given, str) else optional_text(argument, given) or ""
    if below:
        path = below + (path.strip("/" + _PLACEHOLDER) or _PLACEHOLDER * (_PLACEHOLDER in path))
    require_path(argument, given, path)
    return given


def require_path(argument: str, given: Any, path: str) -> None:
    """Raise `InvalidRequest` if the client would refuse `path`, which was made from the argument `given`."""
    if problem := _find_path_problem(path):
        raise InvalidRequest(f"{argument} is {given!r:.120}, but a path {problem}", field=argument)


def text(argument: str, given: Any) -> str:
    """Return the text of a rendered argument.  Raises `InvalidRequest` if it has none."""
    found = optional_text(argument, given)
    if not found:
        raise InvalidRequest(f"{argument} is {given!r}: its template has no value in this run", field=argument)
    return found


def optional_text(argument: str, given: Any) -> str | None:
    """Return the text of a rendered argument that can be empty or None."""
    if given is None or isinstance(given, _TEXT_TYPES):
        return None if given is None else str(given)
    raise InvalidRequest(f"{argument} must be one text, number or date, not {given!r:.200}", field=argument)


def _fixed_parts(argument: str, given: str, task: Any) -> str:
    """Return the text that a template has in every run, with `_PLACEHOLDER` for its other parts."""
    dag = None if task is None else task.get_dag()
    # `given` names a template file, whose content is not known here.
    if task is not None and given.endswith(tuple(task.template_ext)):
        return _PLACEHOLDER
    try:
        parsed = (jinja2.Environment() if dag is None else dag.get_template_env()).parse(given)
    except jinja2.TemplateSyntaxError as error:
        if dag is None:
            return _PLACEHOLDER
        raise InvalidRequest(f"{argument} is {given!r:.120}, which is not a valid template: {error}", field=argument) from None
    parts = [part for node in parsed.body for part in (node.nodes if isinstance(node, Output) else [node])]
    fixed = "".join(part.data if isinstance(part, TemplateData) else _PLACEHOLDER for part in parts)
    is_plain = dag is not None and not any(getattr(each, "render_template_as_native_obj", False) for each in (dag, task))
    return fixed if is_plain else _CUSTOM_SYNTAX.sub(_PLACEHOLDER, fixed)


def _find_path_problem(path: str) -> str:
    if not path.startswith(("/", _PLACEHOLDER)) or path == "/":
        return "must start with '/' and have a name, such as '/warehouse/orders'"
    if path.endswith("/") or "//" in path:
        return "must not end with '/' or have an empty part"
    if re.search("[\ud800-\udfff]", path) or len(path.replace(_PLACEHOLDER, "").encode()) > PATH_BYTES_MAX:
        return f"must be UTF-8 text of at most {PATH_BYTES_MAX} bytes"
    return ""


def _iter_strings(given: Any) -> Iterator[str]:
    """Yield each text in an argument, which can be a list or a dictionary."""
    if isinstance(given, str):
        yield given
    elif isinstance(given, Mapping):
        for name, value in given.items():
            yield from (*_iter_strings(name), *_iter_strings(value))
    elif isinstance(given, list | tuple | set | frozenset):
        for each in given:
            yield from _iter_strings(each)


def _f_string_error(argument: str, given: str, start: int, *, in_function: bool = False) -> InvalidRequest:
    begin = given[:start]
    if in_function:
        instead = f"Pass the value to the function, and write {begin + '{{ NAME }}'!r} with the name of its parameter"
    else:
        instead = f"Let a task return the text, `@task def text_of(value): return f{begin + '{value}'!r}`, and pass text_of(value)"
    return InvalidRequest(
        f"{argument} is {given!r:.120}, because an f-string cannot contain a value that is known only when the task runs."
        f"  {instead}.  For a parameter of the DAG, write {begin + '{{ params.NAME }}'!r}",
        field=argument,
    )
