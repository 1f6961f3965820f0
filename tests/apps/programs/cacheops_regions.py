"""django-cacheops in three regions: save() also invalidates an entry that has not reached its region yet.

The arguments are `classic` or `insideout`, CACHEOPS_PREFIX, and the database.
"""

import sys
from contextlib import suppress

import django
import redis
from django.conf import settings
from scenario import URLS, network

INSIDEOUT, PREFIX = sys.argv[1] == "insideout", sys.argv[2]
urls = [url.removesuffix("0") + sys.argv[3] for url in URLS]
settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "cacheops"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=urls[0],
    CACHEOPS_PREFIX=lambda _: PREFIX,
    CACHEOPS_INSIDEOUT=INSIDEOUT,
    CACHEOPS={"*.*": {"ops": "all", "timeout": 3600}},
)
django.setup()

from cacheops.redis import redis_client  # noqa: E402
from django.db import connection, models  # noqa: E402

ROWS = range(1, 4)
# A fill that its client abandons can still run after the invalidation, so clients wait for the outcome.
near, other, far = pools = [redis.ConnectionPool.from_url(url, socket_timeout=30) for url in urls]


class Good(models.Model):
    price = models.IntegerField()

    class Meta:
        app_label = "contenttypes"


def prices(pool):
    redis_client.connection_pool = pool
    return {Good.objects.get(pk=row).price for row in ROWS}


def save(pool, price):
    redis_client.connection_pool = pool
    for row in ROWS:
        Good(row, price).save()


with connection.schema_editor() as editor:
    editor.create_model(Good)
save(near, 0)
assert prices(near) == {0}
network("heal")
for price, replica_lags in (1, False), (2, True):
    save(other, 0)
    network("heal")
    network("cut")
    if replica_lags:
        save(near, price)
    # The isolated region caches the old rows: before the save, or after it from a database replica.
    Good.objects.update(price=0)
    filled = None
    with suppress(redis.RedisError):
        filled = prices(far)
    assert filled == ({0} if INSIDEOUT else None)
    Good.objects.update(price=price)
    if not replica_lags:
        save(near, price)
    network("heal")
    assert [prices(pool) for pool in pools] == [{price}] * 3
    network("heal")

# The cache still serves, and is still invalidated.
assert [prices(pool) for pool in pools] == [{2}] * 3
Good.objects.update(price=3)
assert prices(far) == {2}
save(far, 4)
network("heal")
assert [prices(pool) for pool in pools] == [{4}] * 3
