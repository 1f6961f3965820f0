"""Django in three regions: a logout and an invalidation outlast later writes behind a partition."""

import django
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from scenario import URLS, network, wait_for

BACKEND = "django.core.cache.backends.redis.RedisCache"
settings.configure(SECRET_KEY="test", CACHES={url: {"BACKEND": BACKEND, "LOCATION": url} for url in URLS})
django.setup()
near, _, far = URLS


def session_at(url, key=None):
    settings.SESSION_CACHE_ALIAS = url
    return SessionStore(key)


def log_in(user):
    session = session_at(near)
    session["user"] = user
    session.save()
    wait_for(lambda: session_at(far, session.session_key).get("user") == user)
    return session.session_key


leaving, staying = log_in("ada"), log_in("grace")
network("cut")
session_at(near, leaving).flush()
caches[near].delete("price")
caches[far].set("price", "stale" * 200_000)
for key in (leaving, staying):
    session = session_at(far, key)
    session["visits"] = 2
    session.save()
network("heal")
for url in URLS:
    assert dict(session_at(url, leaving)) == {}
    assert dict(session_at(url, staying)) == {"user": "grace", "visits": 2}
    assert caches[url].get("price") is None
caches[far].set("price", "fresh")
wait_for(lambda: caches[near].get("price") == "fresh")
