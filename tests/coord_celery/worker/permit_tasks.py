"""The tasks of `test_permits_in_an_outage.py`.  Each has a limit of its own."""

from coord_celery import Limit, limited_task, singleton_task

from tests.coord_celery.shop import app, work


def declare(name, decorator=limited_task, **options):
    @decorator(app, name=name, shared=False, bind=True, **options)
    def task(self, gate):
        return work(self, gate)


declare("own", limit=2)
declare("shared", limits=[Limit("crm", limit=2)], acks_late=True)
declare("after its lock", singleton_task, until="start", limits=[Limit("mail", limit=2)])
declare("item", limits=[Limit("items", limit=2)])
declare("one", limit=lambda gate: 1)
declare("abort", limit=2, on_lost="abort")
