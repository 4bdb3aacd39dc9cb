"""Makes records in which every field has a value, so that a test also covers fields that are added later."""

from datetime import UTC, datetime

from msgspec import inspect

_VALUES = {
    inspect.AnyType: "any",
    inspect.BoolType: True,
    inspect.BytesType: b"\xff",
    inspect.CustomType: None,
    inspect.DateTimeType: datetime(2030, 1, 1, tzinfo=UTC),
    inspect.FloatType: 1.5,
    inspect.IntType: 7,
    inspect.StrType: "text",
}


def filled(cls):
    return _value_of(inspect.type_info(cls))


def _value_of(info):
    match info:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            return info.cls(**{field.name: _value_of(field.type) for field in info.fields})
        case inspect.UnionType():
            return _value_of(next(each for each in info.types if not isinstance(each, inspect.NoneType)))
        case inspect.CollectionType():
            return (_value_of(info.item_type),)
        case inspect.TupleType():
            return tuple(map(_value_of, info.item_types))
        case inspect.DictType():
            return {_value_of(info.key_type): _value_of(info.value_type)}
        case inspect.EnumType():
            return next(iter(info.cls))
        case inspect.LiteralType():
            return info.values[0]
    return _VALUES[type(info)]
