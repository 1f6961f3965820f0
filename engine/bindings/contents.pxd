"""Reading a large collection in pages. The caller holds the store's lock."""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.rewriting cimport Content


cdef tuple read_element_page(Keyspace keys, bytes after, size_t limit, set wanted, Content* page)
