"""More tasks of the shop (`shop.py`), for `running/test_fair_shares.py`.  They run again if their worker is killed."""

import time

from coord_celery import Limit, limited_task

TOKENS = Limit("tokens", rate_limit="100/s", burst=20, cost=lambda tenant, size: size)
TENANT = Limit("tenant", limit=2, key="{tenant}")
THREE = [Limit(name, limit=1) for name in "abc"]


def declare_crowd(app, log_event):
    def prompt(self, tenant, size):
        log_event("start", self, task="prompt", tenant=tenant, size=size)
        time.sleep(0.03)
        log_event("end", self)

    def hold(self):
        log_event("start", self, task=self.name)
        time.sleep(0.3)
        log_event("end", self)

    options = {"shared": False, "bind": True, "acks_late": True, "reject_on_worker_lost": True, "ignore_result": True}
    limited_task(app, name="prompt", limits=[TOKENS, TENANT], **options)(prompt)
    for limits in (*([limit] for limit in THREE), THREE):
        limited_task(app, name="".join(limit.name for limit in limits), limits=limits, **options)(hold)
