"""Alert delivery, by the operator's command or webhook."""

import json
import logging
import shlex
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import trio

from everwrite.server.common.settings.environment import child_environment
from everwrite.server.common.util.http_client import post_json

__all__ = ["Alerts"]

logger = logging.getLogger("everwrite.alerts")

SECONDS: Final = 10.0
ATTEMPTS: Final = 3
PAUSE_SECONDS: Final = 2.0


class Alerts:
    """Delivers alerts as JSON: on the standard input of `command`, and as the body of a POST to `webhook`."""

    def __init__(self, command: str, webhook: str) -> None:
        self.configure(command, webhook)
        # Whether people are told when something gets worse.
        self.on = True
        self.counts: Counter[str] = Counter(sent=0, failed=0)

    def configure(self, command: str, webhook: str) -> None:
        """Deliver later alerts to these; an empty one is not used."""
        self._command = shlex.split(command)
        self._webhook = webhook

    @property
    def able(self) -> bool:
        """Whether there is a way to tell anybody."""
        return bool(self._command or self._webhook)

    async def send(self, alert: Mapping[str, Any]) -> bool:
        """Tell of something; a few attempts are made. What fails is logged and counted; False: nobody was told."""
        body, told = json.dumps(alert).encode(), list[str]()
        async with trio.open_nursery() as nursery:
            if self._command:
                nursery.start_soon(self._try, "alert_command", self._run, body, told)
            if self._webhook:
                nursery.start_soon(self._try, "alert_webhook", self._post, body, told)
        return bool(told)

    async def _try(self, name: str, way: Any, body: bytes, told: list[str]) -> None:
        reason = f"no answer within {SECONDS:g} s"
        for attempt in range(ATTEMPTS):
            await trio.sleep(attempt * PAUSE_SECONDS)
            with trio.move_on_after(SECONDS):
                try:
                    await way(body)
                except (OSError, ValueError) as error:
                    reason = str(error) or type(error).__name__
                else:
                    self.counts["sent"] += 1
                    told.append(name)
                    return
        self.counts["failed"] += 1
        logger.error("%s failed %d times: %s [event=alert_failed]", name, ATTEMPTS, reason)

    async def _run(self, body: bytes) -> None:
        done = await trio.run_process(
            self._command, stdin=body, capture_stdout=True, capture_stderr=True, check=False, env=child_environment()
        )
        if done.returncode:
            # The arguments stay out of the log: they often hold a webhook's URL or a token.
            raise OSError(f"{self._command[0]} exited with status {done.returncode}")

    async def _post(self, body: bytes) -> None:
        await post_json(self._webhook, body)
