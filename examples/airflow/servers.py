"""`Servers`: lets Airflow deployments use PostgreSQL and the CeleryExecutor, instead of SQLite and the LocalExecutor."""

import secrets

import sqlalchemy as sa

#: Airflow's command for the component that the CeleryExecutor needs.
WORKER = ("celery", "worker", "--skip-serve-logs", "--without-mingle", "--without-gossip")


class Servers:
    """A PostgreSQL and a Redis that already run.  Each deployment gets a new database, and its own keys in Redis."""

    def __init__(self, postgresql: str, redis: str) -> None:
        """`postgresql`: a URL for SQLAlchemy, of a user who may create databases.  `redis`: a broker URL for Celery."""
        self._postgresql = sa.make_url(postgresql)
        self._redis = redis
        self._prefix = f"airflow_{secrets.token_hex(4)}_"
        self._databases: list[str] = []

    def create_database(self, deployment: str, copy_of: str = "") -> None:
        """`copy_of`: another deployment, which does not run."""
        self._execute(f"CREATE DATABASE {self._prefix}{deployment}" + (copy_of and f" TEMPLATE {self._prefix}{copy_of}"))
        self._databases.append(self._prefix + deployment)

    def drop_databases(self) -> None:
        while self._databases:
            self._execute(f"DROP DATABASE {self._databases.pop()} WITH (FORCE)")

    def environment(self, deployment: str, slots: int) -> dict[str, str]:
        """Return the settings of a deployment whose worker runs `slots` tasks at a time."""
        database = self._postgresql.set(database=self._prefix + deployment)
        return {
            "AIRFLOW__DATABASE__SQL_ALCHEMY_CONN": database.render_as_string(hide_password=False),
            "AIRFLOW__CORE__EXECUTOR": "CeleryExecutor",
            "AIRFLOW__CORE__PARALLELISM": "32",  # Airflow's default: tasks wait in the broker for a slot
            "AIRFLOW__CELERY__BROKER_URL": self._redis,
            "AIRFLOW__CELERY__WORKER_CONCURRENCY": str(slots),
            "AIRFLOW__CELERY_BROKER_TRANSPORT_OPTIONS__GLOBAL_KEYPREFIX": f"{self._prefix}{deployment}:",
        }

    def _execute(self, statement: str) -> None:
        with sa.create_engine(self._postgresql, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
            connection.execute(sa.text(statement))
