"""What a session carries: the tokens of what it has read and written. Sans-I/O."""

from typing import Final

from everwrite.crdt.tokens import fewest_tokens

__all__ = ["SessionState"]

TOGETHER_MAX: Final = 32


class SessionState:
    """The tokens of one session, opaque texts. Several when requests overlapped: then nodes put them together.

    Invariant: what a reply that was handed out has shown is covered by the tokens.
    """

    def __init__(self, token: bytes = b"") -> None:
        self._tokens = frozenset[bytes]()
        self._keep(frozenset(token.split(b",")) - {b""})

    @property
    def token(self) -> bytes:
        """What a request has to carry; empty before the first reply."""
        return b",".join(sorted(self._tokens))

    def learn(self, carried: bytes, told: bytes) -> None:
        """A request that carried `carried` was answered with the token `told`, which covers it."""
        self._keep((self._tokens - frozenset(carried.split(b","))) | {told})

    def _keep(self, tokens: frozenset[bytes]) -> None:
        # A node takes only so many together.
        if len(tokens) > TOGETHER_MAX:
            tokens = fewest_tokens(tokens)
        self._tokens = tokens

    def forget(self) -> None:
        """Begin anew."""
        self._tokens = frozenset()
