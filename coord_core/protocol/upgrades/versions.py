"""Finds the version of the machine that a record needs: the leader proposes only what all members know.

`introduced` has the table.  Rules:

- A leader proposes a command only if the machine's committed version knows all of it: then every member can apply it.
- A field that has its default needs no version, because a release that lacks it fills in the same default.
- A record that is not in the table is newer than every version (`NEVER`).  So a forgotten line disables a feature, but harms no
  cluster.
- A machine uses only the fields that its version knows (`Known`), whatever release wrote or applies the record.  The same fields
  count in the rolling hash.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple, get_args

import msgspec
from msgspec import inspect

from coord_core.protocol.unions import Call, Command, Operation, Result
from coord_core.protocol.upgrades.introduced import INTRODUCED

FIRST = min(INTRODUCED)
#: The required version for record types that are not in the version table: higher than any real version.
NEVER = sys.maxsize


#: Types that contain no record.  Checked first, because `isinstance` of a Struct is slow.
_SCALARS = frozenset({int, str, bytes, bool, type(None)})


class Part(NamedTuple):
    """A record, a field or a value, with the version of the machine that introduced it."""

    version: int
    #: The name of a record type, field or field value, such as "CounterAdd", "ValueSet.expected" or "Subscribe.kind 'lock'".
    name: str


class Table:
    """The versions of records, by their type."""

    def __init__(self, introduced: Mapping[int, str]) -> None:
        #: By record: its fields in order, with their versions.  Includes records without fields.
        self.fields: dict[str, dict[str, int]] = {}
        self.records: dict[str, int] = {}
        #: By "Record.field": the values that the field can have, with their versions.  Other fields can have any value.
        self.values: dict[str, dict[str, int]] = {}
        for version in sorted(introduced):
            for line in introduced[version].splitlines():
                if line and not line.startswith("#"):
                    self._parse_line(version, line)
        # These dicts cache the results of lookups.  The first three are keyed by record type.
        self._complete: dict[type, int] = {}
        self._added: dict[type, Sequence[tuple[str, Any]] | None] = {}
        self._fields: dict[type, list[_Field]] = {}
        self._known: dict[int, Known] = {}
        # For each version: the record types that it supports completely, whatever is in their fields.
        self._known_completely: dict[int, frozenset[type]] = {}

    def _parse_line(self, version: int, line: str) -> None:
        name, is_values, values = line.partition(" = ")
        if is_values:
            self.values.setdefault(name, {}).update(dict.fromkeys(values.split(", "), version))
            return
        record, *fields = line.split()
        self.records.setdefault(record, version)
        self.fields.setdefault(record, {}).update(dict.fromkeys(fields, version))

    def needed_by(self, request: msgspec.Struct) -> int:
        """Return the first version that knows a command or query completely.  Fast if that is version 1."""
        record: Any = request.operation if type(request) is Call else request
        added = self._added_fields(type(record))
        if added is not None and all(getattr(record, name) == default for name, default in added):
            return FIRST
        return self.newest_in(request).version

    def know(self, version: int, kinds: set[type], requests: Iterable[msgspec.Struct]) -> bool:
        """Whether a version knows all these commands.  `kinds`: their types, and those of the operations of calls.

        Called for every batch.  Mostly, the types are enough.
        """
        complete = self._known_completely.get(version)
        if complete is None:
            complete = frozenset(kind for kind in _MACHINE_RECORD_TYPES if self._version_with_full_support(kind) <= version)
            self._known_completely[version] = complete
        return kinds <= complete or all(self.needed_by(each) <= version for each in requests)

    def newest_in(self, record: msgspec.Struct) -> Part:
        """Return the part of a record that needs the latest version."""
        return max(self._iter_parts(record), key=attrgetter("version"))

    def known_at(self, version: int) -> Known:
        """Return the view that a version has of the records."""
        if version not in self._known:
            self._known[version] = Known(self, version)
        return self._known[version]

    def latest(self, kinds: Iterable[type]) -> int:
        """Return the version that knows these types of records with all their fields."""
        return max(version for kind in kinds for version in self._iter_versions(kind))

    def latest_value(self, kind: type) -> int:
        """Return the version that knows all values of the fields of a record, where these are a closed set."""
        sets = [values for path, values in self.values.items() if path.startswith(f"{kind.__name__}.")]
        return max((version for values in sets for version in values.values()), default=FIRST)

    def has(self, version: int, record: str, field: str) -> bool:
        """Whether a version has a field of a record.  A later record always has its first fields."""
        return self._version_of_field(record, field) <= max(version, self.records.get(record, NEVER))

    def _version_with_full_support(self, kind: type) -> int:
        """Return the version that knows every record of a type.  NEVER: that depends on the values of its fields."""
        if kind not in self._complete:
            within = [Call, *records_in(kind)]
            self._complete[kind] = NEVER if any(map(self._has_enumerated_values, within)) else self.latest(within)
        return self._complete[kind]

    def _added_fields(self, kind: type) -> Sequence[tuple[str, Any]] | None:
        """Return the fields of a type that came after version 1, with their defaults.

        None: even without them, version 1 may not know all of a record.
        """
        if kind not in self._added:
            fields = [self._describe_field(kind.__name__, field) for field in msgspec.structs.fields(kind)]
            others = [each for each in (Call, *records_in(kind)) if each is not kind]
            is_first = self.records.get(kind.__name__) == FIRST and self.latest(others) == FIRST
            has_values = any(map(self._has_enumerated_values, (kind, *others)))
            added = [(name, default) for name, default, version, _, _ in fields if version > FIRST]
            self._added[kind] = added if is_first and not has_values else None
        return self._added[kind]

    def _iter_versions(self, kind: type) -> Iterator[int]:
        yield self.records.get(kind.__name__, NEVER)
        for field in kind.__struct_fields__:  # type: ignore[attr-defined]
            yield self._version_of_field(kind.__name__, field)

    def _has_enumerated_values(self, kind: type) -> bool:
        return any(path.startswith(f"{kind.__name__}.") for path in self.values)

    def _version_of_field(self, record: str, field: str) -> int:
        return self.fields.get(record, {}).get(field, NEVER)

    def _iter_parts(self, record: msgspec.Struct) -> Iterator[Part]:
        kind = type(record)
        if kind not in self._fields:
            self._fields[kind] = [self._describe_field(kind.__name__, field) for field in msgspec.structs.fields(kind)]
        yield Part(self.records.get(kind.__name__, NEVER), kind.__name__)
        for name, default, version, path, values in self._fields[kind]:
            value = getattr(record, name)
            if value != default:
                yield Part(version, path)
            if values is not None:
                yield Part(values.get(value, NEVER), f"{path} {value!r}")
            if type(value) not in _SCALARS:
                for inner in _nested_records(value):
                    yield from self._iter_parts(inner)

    def _describe_field(self, record: str, field: msgspec.structs.FieldInfo) -> _Field:
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        path = f"{record}.{field.name}"
        return field.name, default, self._version_of_field(record, field.name), path, self.values.get(path)


class Known:
    """The view that one version of the machine has of the records.

    A later release can set fields that this version does not have.  The machine must ignore them, because the previous release does
    not know them.
    """

    __slots__ = ("_table", "_version", "lacks_part_of", "may_not_know")

    def __init__(self, table: Table, version: int) -> None:
        self._table = table
        self._version = version
        #: Returns whether a record type has parts that this version does not support.  If it has none, the other methods of this
        #: class leave records of that type unchanged.
        self.lacks_part_of: Callable[[type], bool] = cache(lambda kind: table.latest(records_in(kind)) > version)
        #: Whether a record of this type can contain something unknown to this version: a newer record type, field or field value.
        self.may_not_know: Callable[[type], bool] = cache(
            lambda kind: self.lacks_part_of(kind) or any(table.latest_value(each) > version for each in records_in(kind))
        )

    def partial(self) -> frozenset[type]:
        """Return all commands, operations and results that this version knows only in part."""
        return frozenset(filter(self.lacks_part_of, _MACHINE_RECORD_TYPES))

    def part[T](self, record: T) -> T:
        """Return a record with the default in every field that this version does not have."""
        if self._table.needed_by(record) <= self._version:  # type: ignore[arg-type]
            return record
        return msgspec.convert(self.plain(record), type(record))

    def plain(self, value: Any) -> Any:
        """Return a value that encodes like in a release that knows only this version."""
        if isinstance(value, tuple | list):
            return [self.plain(each) for each in value]
        if not isinstance(value, msgspec.Struct) or (type(value) is not Call and not self.lacks_part_of(type(value))):
            return value
        name, tag = type(value).__name__, value.__struct_config__.tag
        fields = [field for field in value.__struct_fields__ if self._table.has(self._version, name, field)]
        return [*([] if tag is None else [tag]), *(self.plain(getattr(value, field)) for field in fields)]

    def is_enough_for(self, request: msgspec.Struct) -> bool:
        """Whether this version knows a command or query completely."""
        return self._table.needed_by(request) <= self._version

    def has_value(self, path: str, value: str) -> bool:
        """Whether this version knows a value of a field that has a closed set of them."""
        return self._table.values[path].get(value, NEVER) <= self._version


#: Describes a field of a record.  The items are the field's name, its default (`msgspec.NODEFAULT` if it has none), the version
#: that introduced it, and its full name, "Record.field".  If the field allows only certain values, the last item maps each value to
#: the version that introduced it.
_Field = tuple[str, Any, int, str, dict[str, int] | None]


def _nested_records(value: Any) -> Iterator[msgspec.Struct]:
    """Yield the records in the value of a field."""
    if isinstance(value, msgspec.Struct):
        yield value
    elif isinstance(value, tuple | list):
        for each in value:
            yield from _nested_records(each)


@cache
def records_in(kind: type) -> Iterable[type]:
    """Return a type of record, and the types in its fields.  Leaves out the operation of a `Call`."""
    found: dict[type, None] = {}
    todo: list[Any] = [inspect.type_info(kind)]
    while todo:
        match todo.pop():
            case inspect.StructType(cls=cls, fields=fields) if cls not in found:
                found[cls] = None
                todo += [field.type for field in fields if cls is not Call]
            case inspect.UnionType(types=types) | inspect.TupleType(item_types=types):
                todo += types
            case inspect.VarTupleType(item_type=item) | inspect.ListType(item_type=item):
                todo.append(item)
    return found


#: All record types that the state machine receives or returns.
_MACHINE_RECORD_TYPES: tuple[type, ...] = (*get_args(Command), *get_args(Operation), *get_args(Result))

#: The version table of this release: which version introduced each record type and field.
TABLE = Table(INTRODUCED)
