"""A periodic Celery task, for RedBeat."""

from celery import Celery
from scenario import URLS

app = Celery("redbeat_app", broker=URLS[0])
app.conf.redbeat_redis_url = URLS[0]
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.5}}
