"""Leader election within a region: leases, and the commit protocol between successive leaders. Sans-I/O.

Each partition has at most one leader at a time. A node asks the partition's replicas for a *lease*, and leads while a
majority's grants are valid. Its *tenure*, like a Raft term, lasts until another node may have led. A successor *seals*
the previous tenure: it fixes a *cut* in the old leader's log, up to which writes are committed and beyond which they
are *void* and rolled back.

Read the modules in this order:

    grantor, holder         the two sides of a lease, which alone make it exclusive
    election                when a node stands as a candidate, and when it hands over
    takeover                the log positions that a new leader collects before it serves
    ledger, sealing         the record of tenures, and the Paxos round that seals one
    machine                 `Leases`, which drives all of these from messages and timers
    tenures                 stores the ledger, sends it to peers and applies it to the store

Conventions:

    - A set of partitions is an `int` used as a bit mask: bit N stands for partition N.
    - `now`, `until`, `*_at` and `*_since` are seconds on this node's monotonic clock.
    - A timestamp is a value of the hybrid logical clock (HLC): Unix milliseconds << 16, plus a counter.
    - An origin identifies one log: a store's id << 16, plus an incarnation, which a restart can change.
    - A position in an origin's log is the timestamp of a write. A vector maps origins to positions.

docs/internals/protocols/leases.md and tenures.md have the safety arguments.
"""
