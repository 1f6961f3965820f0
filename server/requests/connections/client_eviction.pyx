"""Closes the clients that hold the most buffer memory; see client_eviction.pxd."""

from libc.stdint cimport INT64_MAX, int64_t

from everwrite.server.requests.connections.client cimport Client
from everwrite.server.requests.connections.connection cimport Connection, has_socket, monotonic_ns, output_waiting
from everwrite.server.requests.connections.connections cimport Connections

import logging
from typing import NamedTuple

cdef enum:
    # A search that finds nobody is not repeated for this long: it visits every connection.
    FUTILE_SEARCH_NS = 10_000_000


class EvictedClient(NamedTuple):
    """A client that was closed for its buffers."""

    address: str
    name: str
    buffer_bytes: int


cdef inline bint _is_evictable(const Connection* c, const Connection* requester, int64_t before_ns) noexcept nogil:
    if c == requester or not has_socket(c) or c.session.no_evict:
        return False
    return before_ns == INT64_MAX or (c.socket.active_ns <= before_ns and output_waiting(c))


cdef void _record_eviction(Connections connections, Connection* c) noexcept with gil:
    cdef Client client = connections.client_of(c)
    connections.evicted.append(EvictedClient(client.address, client.name, c.share.bytes))


cdef void _log_evictions(Connections connections, size_t count) noexcept with gil:
    last = connections.evicted[len(connections.evicted) - 1]
    logging.getLogger("everwrite.frontend").warning(
        "client buffers are full: closed the %d clients that held the most, such as %s with %d bytes "
        "[event=clients_evicted]", count, last.address, last.buffer_bytes,
    )
    connections.wake_up()   # a tick frees their memory


cdef size_t _largest_share(Connections connections, const Connection* requester, int64_t before_ns) noexcept nogil:
    cdef const Connection* c = connections.first
    cdef size_t largest = 0
    while c != NULL:
        if _is_evictable(c, requester, before_ns):
            largest = max(largest, c.share.bytes)
        c = c.lists.next
    return largest


cdef void _evict_down_to(
    Connections connections, const Connection* requester, int64_t before_ns, size_t spared, size_t target
) noexcept nogil:
    """Close clients with more than `spared` bytes, until the budget's use is at `target`."""
    cdef Connection* c
    cdef size_t floor, count = 0
    # Each pass takes the clients within a factor of two of the largest, so there are few passes.
    while connections.budget.used > target:
        floor = _largest_share(connections, requester, before_ns)
        if floor <= spared:
            break
        floor = max(floor // 2, spared)
        c = connections.first
        while c != NULL and connections.budget.used > target:
            if c.share.bytes > floor and _is_evictable(c, requester, before_ns):
                _record_eviction(connections, c)
                connections.drop(c)
                count += 1
            c = c.lists.next
    connections.traffic.clients_evicted += count
    if count:
        _log_evictions(connections, count)


cdef void evict_largest(Connections connections, const Connection* requester) noexcept nogil:
    cdef const Connection* c = connections.first
    cdef size_t allowance = connections.budget.limit // 4 * 3, held = 0
    cdef size_t share = allowance // max(connections.connected, <size_t>1)
    cdef size_t own = requester.share.bytes if requester != NULL and has_socket(requester) else 0
    if monotonic_ns() < connections.search_ns:
        return
    while c != NULL:
        held += c.share.bytes if has_socket(c) else 0
        c = c.lists.next
    if held <= allowance or _largest_share(connections, NULL, INT64_MAX) <= share:
        connections.search_ns = monotonic_ns() + FUTILE_SEARCH_NS
        return
    _evict_down_to(connections, requester, INT64_MAX, max(share, own), connections.budget.used - held + allowance)


cdef void evict_stalled(
    Connections connections, const Connection* requester, int64_t before_ns, size_t target
) noexcept nogil:
    _evict_down_to(connections, requester, before_ns, target // max(connections.connected, <size_t>1), target)
