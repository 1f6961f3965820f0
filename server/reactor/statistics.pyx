"""What a frontend tells of itself: counters, and how long its commands take."""

from everwrite.server.reactor.connection cimport Connection, ConnectionState
from everwrite.server.reactor.forwarding cimport ForwardingConnections
from everwrite.server.reactor.latency cimport latency_shown, latency_sums_shown

from everwrite.server.redis.commands import TABLE as _TABLE


cdef class TalliedConnections(ForwardingConnections):
    """Connections, and what was counted of their commands."""

    @property
    def failed(self):
        """Whether a commit failed: from then on data commands are answered with MISCONF."""
        return bool(self.store_failed)

    def statistics(self):
        """Counters and gauges: integers by name, and `commands`, calls by command name (those called only)."""
        cdef Connection* c = self.first
        blocked = 0
        while c != NULL:
            blocked += c.deferred and not c.handed and c.state == ConnectionState.CONNECTION_OPEN
            c = c.next
        return {
            "connected_clients": self.connected,
            "blocked_clients": blocked,
            "clients_max": self.clients_max,
            "failed": int(self.store_failed),
            "connections_received": self.traffic.connections_received,
            "connections_rejected": self.traffic.connections_rejected,
            "commands_processed": self.counters.commands_processed,
            "commands_failed": self.counters.commands_failed,
            "commands_overdue": self.counters.commands_overdue,
            "protocol_errors": self.counters.protocol_errors,
            "bytes_received": self.counters.bytes_received,
            "bytes_sent": self.traffic.bytes_sent,
            "buffer_bytes": self.buffer_bytes,
            "keyspace_hits": self.call.hits,
            "keyspace_misses": self.call.misses,
            "scan_cursors": self.cursors.used,
            "ticks": self.counters.ticks,
            "rounds": self.counters.rounds,
            "commits": self.counters.commits,
            **self.level_statistics(),
            **self.forward_statistics(),
            "commands": {
                info.name: self.counters.calls[index] for index, info in enumerate(_TABLE) if self.counters.calls[index]
            },
        }

    def latency(self):
        """Time from a command's readiness on the socket to its reply's send, by family of commands.

        Returns (bounds, counts): upper bounds of the buckets in seconds, and per family ("read", "write", "connection",
        "control") a list of counts, one more than bounds (the last is open). A round's commands share its time.
        """
        return latency_shown(&self.latencies)

    def latency_sums(self):
        """Total seconds by family of commands, to go with `latency`."""
        return latency_sums_shown(&self.latencies)
