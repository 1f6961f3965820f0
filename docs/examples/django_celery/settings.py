"""Django's and Celery's settings. Each region runs the same code, with its own `REGION` and `REDIS_URL`."""

import os

REGION = os.environ["REGION"]
REDIS_URL = os.environ["REDIS_URL"]

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop"
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]

SESSION_ENGINE = "django.contrib.sessions.backends.cache"
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": REDIS_URL,
        "KEY_PREFIX": "sessions",
    }
}

CELERY_BROKER_URL = REDIS_URL
# Reconnect, rather than exit, after an error reply such as WRITETIMEOUT.
CELERY_BROKER_CHANNEL_ERROR_RETRY = True
# Workers take jobs without a round trip to another region, also in a partition.
CELERY_TASK_DEFAULT_QUEUE = f"jobs-{REGION}"

LOGGING = {"version": 1, "disable_existing_loggers": False, "loggers": {"django.server": {"level": "WARNING"}}}
