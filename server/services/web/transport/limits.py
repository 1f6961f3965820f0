"""The limits of the HTTP server, and the answers to requests that exceed them."""

from dataclasses import dataclass

from everwrite.server.common.process.descriptors import HTTP_CONNECTIONS_MAX

__all__ = ["Limits", "Refused"]


class Refused(Exception):
    """A request that the server answers itself, on a connection that then closes."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


@dataclass(frozen=True, slots=True)
class Limits:
    """What one client may cost. Sizes in bytes, times in seconds."""

    body_bytes_max: int = 64 << 20
    # A key of 64 KiB is at most three times as long when every byte is percent-encoded.
    target_bytes_max: int = 3 * (64 << 10) + 4096
    header_bytes_max: int = 32 << 10
    headers_max: int = 128
    connections_max: int = HTTP_CONNECTIONS_MAX
    # Open sockets, those being refused included. Beyond it new connections wait in the backlog.
    sockets_max: int = 1 << 30
    keep_alive_seconds: float = 75.0
    head_seconds: float = 10.0
    # The longest pause in a body. A client slower than `body_bytes_per_second_min` uses it up.
    body_seconds: float = 20.0
    body_bytes_per_second_min: int = 4096
    # For each piece of up to WRITE_PIECE_BYTES of a response.
    write_seconds: float = 60.0
    # How long and how much is read and dropped so that a client sees an early answer.
    linger_seconds: float = 2.0
    linger_bytes_max: int = 4 << 20
    drain_seconds: float = 8.0

    def body_too_large(self) -> Refused:
        """The answer to a body over the limit."""
        return Refused(413, "body_too_large", f"a request body has at most {self.body_bytes_max} bytes")

    def too_many_connections(self) -> Refused:
        """The answer on a connection for which there is no place."""
        message = f"this node serves at most {self.connections_max} HTTP connections; try again"
        return Refused(503, "too_many_connections", message)

    def target_too_long(self) -> Refused:
        """The answer to a request target over the limit."""
        return Refused(414, "target_too_long", f"a request target has at most {self.target_bytes_max} bytes")

    def headers_too_large(self) -> Refused:
        """The answer to headers over the limits."""
        message = f"a request has at most {self.headers_max} headers of {self.header_bytes_max} bytes in all"
        return Refused(431, "headers_too_large", message)
