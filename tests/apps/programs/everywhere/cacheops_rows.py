"""django-cacheops: one region caches a row, and the next one saves it. It has "run" once every region reads it anew.

PEER_URLS has the URLs of all regions.
"""

import os
import time
from itertools import cycle

import django
import redis
from django.conf import settings
from journal import PAUSE, REGION, URL, note, sending

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "cacheops"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=URL,
    CACHEOPS_PREFIX=lambda _: REGION,
    CACHEOPS={"*.*": {"ops": "all", "timeout": 3600}},
)
django.setup()

from cacheops.redis import redis_client  # noqa: E402
from django.db import connection, models  # noqa: E402

pools = {url: redis.ConnectionPool.from_url(url) for url in os.environ["PEER_URLS"].split()}


class Good(models.Model):
    price = models.IntegerField()

    class Meta:
        app_label = "contenttypes"


def is_stale(row, url):
    redis_client.connection_pool = pools[url]
    try:
        return Good.objects.get(pk=row).price == 0
    except redis.RedisError as error:
        return "refused" not in str(error)


with connection.schema_editor() as editor:
    editor.create_model(Good)
saved = {}
for row, reader in enumerate(cycle(pools), 1):
    time.sleep(0.4)
    for earlier in [each for each in saved if not any(is_stale(each, url) for url in pools)]:
        note("ran", saved.pop(earlier))
    if not PAUSE.exists():
        with sending(name := f"{REGION}-{row}-plain"):
            redis_client.connection_pool = pools[URL]
            Good.objects.bulk_create([Good(row, 0)])
            is_stale(row, reader)
            redis_client.connection_pool = pools[URL]
            Good(row, 1).save()
            saved[row] = name
