"""Alembic's entry for the tables in a shared database: runs the migrations on the connection that the caller has opened.

A node migrates the tables at its start (`coord_core.storage.engine.sql.schema`), inside a transaction that it commits itself.
"""

from alembic import context
from sqlalchemy import Connection

from coord_core.storage.engine.sql.tables import Tables

connection: Connection | None = context.config.attributes.get("connection")
tables: Tables | None = context.config.attributes.get("tables")
if connection is None or tables is None:
    raise SystemExit("Migrations run on a connection that the caller hands over: see coord_core/storage/engine/sql/schema.py.")

context.configure(
    connection=connection,
    target_metadata=tables.metadata,
    version_table=f"{tables.prefix}alembic_version",
    version_table_schema=tables.schema,
)
with context.begin_transaction():
    context.run_migrations()
