"""Leader election within a region: leases, and the commit protocol between successive leaders. Sans-I/O.

Each partition has at most one leader at a time. A node asks the partition's replicas for a *lease*, and holds it while
its own grant and a majority's are valid. Its *tenure* lasts until another node may have led. It is like a Raft term,
but is numbered by the timestamp of its start.

A write under a lease is *ordered*, and has an odd timestamp. Before a new leader runs commands, it *seals* the previous
tenure: it fixes a *cut* in the old leader's log. Ordered writes up to the cut are committed; later ones are *void* and
rolled back. Writes at `ONE` and system entries have even timestamps, and are never void.

Leases are exclusive provided that:

    - monotonic clocks differ in rate by at most 8%, and keep running while a machine is suspended;
    - the grants of a restarted node, which has forgotten its promises, are on probation for one duration;
    - the request path checks the lease before it runs a command, and again before it sends the reply.

Read the modules in this order:

    grantor, holder         the two sides of a lease
    election                when a node stands as a candidate, and when it hands over
    takeover                the log positions that a new leader collects before it serves
    ledger, sealing         the record of tenures, and the Paxos round that seals one
    machine                 `Leases`, which drives all of these from messages and timers
    tenures                 stores the ledger, sends it to peers and applies it to the store

Conventions:

    - A set of partitions is an `int` used as a bit mask: bit N stands for partition N.
    - A partition has one *read set* of replicas, and one *write set*, or two while it moves to other nodes.
    - A *duration* is `lease_duration` (1.2 s), and an *interval* is `lease_renewal` (0.2 s).
    - `now`, `until`, `*_at` and `*_since` are seconds on this node's monotonic clock.
    - A timestamp is a value of the hybrid logical clock (HLC): Unix milliseconds << 16, plus a counter.
    - An origin identifies one log: a store's id << 16, plus an incarnation. That changes after a crash, and at every
      start of a node with certificates.
    - A position in an origin's log is the timestamp of a write. A vector maps origins to positions.
    - A *key state* is a key's whole CRDT state, sent outside the log. A *filled* partition has been bootstrapped.
    - The *horizon* is the vector of the writes that every node of the cluster holds durably.

docs/internals/protocols/leases.md and tenures.md have the safety arguments.
"""
