"""Compiles statements of SQLAlchemy Core to the SQL text of a database, for the driver's own cursor."""

from sqlalchemy import ClauseElement, Dialect


class Compiler:
    """Compiles statements for one database.  Its dialect must have positional parameters."""

    def __init__(self, dialect: Dialect) -> None:
        self._dialect = dialect

    def __call__(self, statement: ClauseElement, *parameters: str) -> str:
        """Return the SQL.  `parameters`: their names, in the order in which callers pass the values."""
        compiled = statement.compile(dialect=self._dialect)
        order = tuple(getattr(compiled, "positiontup", None) or ())
        if order != parameters:
            raise AssertionError(f"{compiled} takes {order}, not {parameters}")
        return str(compiled)
