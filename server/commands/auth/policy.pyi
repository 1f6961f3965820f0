from collections.abc import Callable, Sequence
from typing import final

from everwrite.server.commands.auth.rules import User

TRAITS: dict[str, int]
REASONS: dict[int, str]
DEFAULT: bytes

@final
class Policy:
    @property
    def requires_login(self) -> bool: ...
    @property
    def restricts_default(self) -> bool: ...
    def set_users(self, users: dict[bytes, User], *, requires_login: bool) -> None: ...
    def watch(self, on_event: Callable[[bytes, int, str, str, bytes], object]) -> None: ...
    def check(self, user: bytes, words: Sequence[bytes]) -> tuple[str, bytes] | None: ...

def denial_text(user: bytes, reason: str, subject: bytes) -> str: ...
