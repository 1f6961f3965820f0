"""A backup destination in S3 or a compatible store, with retries of transient errors."""

import random
import re
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Final

from everwrite.errors import BackupError, ConfigError
from everwrite.server.services.backup.s3_settings import s3_options
from everwrite.util.backoff import Backoff

__all__ = ["S3Bucket"]


# Below the expiry of a lock that was about to be renewed.
RETRY_SECONDS: Final = 240.0
# An endpoint that has never answered is more likely mistyped than down.
FIRST_CONTACT_SECONDS: Final = 5.0
BACKOFF: Final = Backoff(0.1, 10.0)
_TRANSIENT_STATUSES: Final = ("408", "429", "500", "502", "503", "504")
_TRANSIENT_CODES: Final = ("RequestTimeout", "OperationAborted", "IncompleteBody", "SlowDown", "InternalError")
_CHECKSUM_REQUIRED: Final = re.compile(r"content-?md5|x-amz-checksum", re.IGNORECASE)


class S3Bucket:
    """A `Destination` below a prefix of a bucket. Needs the `s3` extra. `warn` is told of retries."""

    def __init__(self, bucket: str, prefix: str, warn: Callable[[str], object]) -> None:
        self.url = f"s3://{bucket}/{prefix}".rstrip("/")
        try:
            options = s3_options(warn)
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError:
            raise ConfigError("s3:// needs obstore and boto3: pip install 'everwrite[s3]'") from None
        self._failures = (BaseError, OSError, ValueError)
        self._warn, self._has_answered, self._stopped = warn, False, threading.Event()
        self._connect = partial(
            S3Store,
            bucket,
            prefix=prefix or None,
            # Objects are deleted one at a time anyway, and not every store has DeleteObjects.
            disable_bulk_delete=True,
            # obstore's own retries are silent, cannot be interrupted, and skip some transient errors.
            retry_config={"max_retries": 0},
            **options,
        )
        self._store = self._retried("", self._connect)
        # Only obstore has a listing's continuation token, so it repeats a failed page first, for a moment.
        backoff = {
            "init_backoff": timedelta(seconds=BACKOFF.first),
            "max_backoff": timedelta(seconds=0.5),
            "base": 2,
        }
        retries = {"max_retries": 3, "backoff": backoff, "retry_timeout": timedelta(seconds=2)}
        self._lister = self._retried("", partial(self._connect, retry_config=retries))
        self._has_answered = False

    def put(self, name: str, data: bytes) -> None:
        """See `Destination`."""

        def upload() -> None:
            try:
                # An interrupted multipart upload would leave parts that no listing shows.
                self._store.put(name, data, use_multipart=False)
            except self._failures as error:
                # Object Lock requires a checksum header, which some other stores refuse.
                if not _CHECKSUM_REQUIRED.search(str(error)):
                    raise
                self._store = self._connect(checksum_algorithm="SHA256")
                self._store.put(name, data, use_multipart=False)

        self._retried(name, upload)

    def get(self, name: str) -> bytes | None:
        """See `Destination`."""
        return self._retried(name, lambda: _unless_missing(lambda: bytes(self._store.get(name).bytes())))

    def sizes(self, folder: str) -> dict[str, int]:
        """See `Destination`."""

        def listing() -> dict[str, int]:
            return {each["path"]: each["size"] for page in self._lister.list(folder) for each in page}

        # A failed listing starts again: not every bucket lists by name, so the last name marks no position.
        return self._retried(folder, listing)

    def delete(self, name: str) -> None:
        """See `Destination`."""
        self._retried(name, lambda: _unless_missing(lambda: self._store.delete(name)))

    def top_level(self) -> set[str]:
        """See `Destination`."""
        listing = self._retried("", self._lister.list_with_delimiter)
        return {*listing["common_prefixes"], *(each["path"] for each in listing["objects"])} - {""}

    def stop_retrying(self) -> None:
        """See `Destination`."""
        self._stopped.set()

    def _retried[T](self, name: str, request: Callable[[], T]) -> T:
        started, retries = time.monotonic(), 0
        while True:
            try:
                result = request()
            except self._failures as error:
                cause, limit = self._diagnose(str(error))
            else:
                self._has_answered = True
                return result
            text, elapsed = f"{self.url}/{name}: {cause}", time.monotonic() - started
            if elapsed >= limit:
                raise BackupError(f"{text}; gave up after {elapsed:.0f} s" if limit else text)
            if retries == 3:
                self._warn(f"{text}; retrying for up to {limit:.0f} s")
            if self._stopped.wait(BACKOFF.jittered(retries, random.Random())):
                raise BackupError(text)
            retries += 1

    def _diagnose(self, error: str) -> tuple[str, float]:
        """The cause of an error of obstore, which has only a text, and the seconds for which it is retried."""
        text, _, details = error.partition("\n\nDebug source")
        # The response may echo the request's signature and key id, so only its code is shown.
        code, status = re.search(r"<Code>(\w+)</Code>", text), re.search(r"status code: (\d+)", text)
        cause = code[1] if code else text.partition("<")[0].strip()
        if status:
            return cause, RETRY_SECONDS if status[1] in _TRANSIENT_STATUSES or cause in _TRANSIENT_CODES else 0
        if found := re.search(r"InvalidCertificate\(\s*(\w+)", details):
            return f"the server's certificate is refused ({found[1]}); AWS_CA_BUNDLE adds a certificate authority", 0
        if "HttpError" not in details:
            return cause, 0
        found = re.search(r'message: "(.+)"', details) or re.search(r"kind: (\w+)", details)
        return (
            f"{cause} ({found[1]})" if found else cause,
            RETRY_SECONDS if self._has_answered else FIRST_CONTACT_SECONDS,
        )


def _unless_missing[T](request: Callable[[], T]) -> T | None:
    try:
        return request()
    except FileNotFoundError as error:
        if "<Code>NoSuchBucket<" in str(error):
            raise
        return None
