"""Switching a keyspace to another placement rule: the digest items of displaced keys move to their new leaves."""

from everwrite.crdt.placement cimport PlacementRule
from everwrite.keys.keyspace cimport Keyspace


# Needs the lock, and reads every head. Returns whether any key changed its leaf. The set of unfilled leaves is left as
# it is, for the caller to correct. If it raises, nothing has changed.
cdef bint relocate(Keyspace keys, PlacementRule rule) except -1
