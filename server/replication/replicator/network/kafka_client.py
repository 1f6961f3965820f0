"""The optional Kafka client library, and its settings."""

import logging
import time
from pathlib import Path
from typing import Any, Final

from everwrite.errors import ConfigError

__all__ = ["kafka_library", "kafka_settings"]

LOG_INTERVAL_SECONDS: Final = 5.0


class _Throttle(logging.Filter):
    """During an outage librdkafka reports every attempt to connect, many times a second."""

    _next_at = 0.0

    def filter(self, record: logging.LogRecord) -> bool:
        if time.monotonic() < self._next_at:
            return False
        self._next_at = time.monotonic() + LOG_INTERVAL_SECONDS
        return True


logger = logging.getLogger("everwrite.kafka")
logger.addFilter(_Throttle())


def kafka_library() -> Any:
    """The module `confluent_kafka`, with `admin`. Raises `ConfigError` if it is not installed."""
    try:
        import confluent_kafka
        import confluent_kafka.admin
    except ImportError:
        raise ConfigError("Kafka needs the package confluent-kafka: install Everwrite with the extra `kafka`") from None
    return confluent_kafka


def kafka_settings(brokers: str | None, file: Path | None) -> dict[str, Any]:
    """librdkafka's properties: the `name=value` lines of `file`, and `brokers` as bootstrap.servers.

    Raises `ConfigError`, whose message quotes nothing of the file, since that may hold a password.
    """
    settings: dict[str, Any] = {"logger": logger, "log_level": 3}
    try:
        lines = file.read_text(encoding="utf-8-sig").splitlines() if file is not None else []
    except OSError as error:
        raise ConfigError(f"{file}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{file}: it is not UTF-8 text") from None
    for number, line in enumerate(map(str.strip, lines), 1):
        if line and not line.startswith(("#", "!")):
            name, equals, value = line.partition("=")
            if not (equals and name):
                raise ConfigError(f"{file}, line {number}: expected name=value")
            settings[name.strip()] = value.strip()
    if brokers:
        settings["bootstrap.servers"] = brokers
    if not settings.get("bootstrap.servers"):
        raise ConfigError("no Kafka brokers were given: name them as HOST:PORT, or set bootstrap.servers")
    return settings
