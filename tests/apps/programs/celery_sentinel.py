"""Celery with `sentinel://` as broker and result backend, with TLS and a password."""

import os
import ssl
from urllib.parse import urlsplit

from celery import Celery
from scenario import HANG_SECONDS, URLS

url = ";".join(each.replace("rediss://", "sentinel://") for each in URLS)
tls = {"ssl_ca_certs": os.environ["AUTHORITY"], "ssl_cert_reqs": ssl.CERT_REQUIRED}
options = {"master_name": "mymaster", "sentinel_kwargs": {"password": urlsplit(URLS[0]).password, "ssl": True, **tls}}
app = Celery("celery_sentinel", broker=url, backend=url)
app.conf.update(
    broker_transport_options=options,
    broker_use_ssl=tls,
    result_backend_transport_options=options,
    redis_backend_use_ssl=tls,
)


@app.task
def square(number):
    return number * number


def main(first):
    jobs = {number: square.delay(number) for number in range(first, first + 20)}
    for number, job in jobs.items():
        assert job.get(HANG_SECONDS) == number * number
