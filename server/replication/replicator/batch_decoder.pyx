"""Decoding batches on a thread; see batch_decoder.pxd."""

cimport cython

import queue
import threading

from everwrite.crdt.clock cimport vector_merge
from everwrite.replica.receiving.batch_prefetch cimport BatchLoad
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.replica.store cimport Store
from everwrite.server.replication.replicator.syncer cimport eventfd_write
from everwrite.util.status cimport check

cdef enum:
    # Handing over so many batches costs about as much as one read that blocks the loop.
    LOADS_AFTER_DISK_READ = 8


cdef bint _load_blocks(Store store, DecodedBatch batch) noexcept:
    cdef BatchLoad load = BatchLoad(store.keyspace, batch)
    with nogil:
        load.wait()
    return load.has_read


@cython.final
cdef class Decoding:
    """A batch that was submitted."""


@cython.final
cdef class BatchDecoder:
    """Decodes for `store`, and signals the eventfd `descriptor` after each batch. The first one starts the thread."""

    def __cinit__(self, Store store not None, int descriptor):
        self.store, self.descriptor, self.waiting, self.finished = store, descriptor, queue.SimpleQueue(), []

    cdef bint expects_disk_reads(self) noexcept:
        if self.store.receiver.met_disk:
            self.store.receiver.met_disk, self.loads_left = False, LOADS_AFTER_DISK_READ
        return self.loads_left > 0

    cdef Decoding submit(self, connection, message):
        cdef Decoding decoding = Decoding()
        decoding.connection, decoding.message, decoding.batch = connection, message, DecodedBatch(message.data)
        decoding.loads_blocks = self.loads_left > 0
        self.loads_left -= decoding.loads_blocks
        self.store.lock()
        cdef int status = vector_merge(&decoding.batch.applied, &self.store.keyspace.applied)
        self.store.unlock()
        check(status)
        if self.thread is None:
            self.thread = threading.Thread(target=self._run, name="everwrite-decode", daemon=True)
            self.thread.start()
        self.waiting.put(decoding)
        return decoding

    def _run(self):
        cdef Decoding decoding
        while (decoding := self.waiting.get()) is not None:
            try:
                decoding.batch.decode()
            except Exception:
                decoding.batch.envelope = None
            if decoding.loads_blocks and _load_blocks(self.store, decoding.batch):
                self.loads_left = LOADS_AFTER_DISK_READ
            decoding.is_done = True
            self.finished.append(decoding.connection)
            decoding = None
            with nogil:
                eventfd_write(self.descriptor, 1)

    cdef list take_finished(self):
        finished = self.finished[:]
        del self.finished[: len(finished)]
        return finished

    cdef void offer(self, Decoding decoding) noexcept:
        self.store.receiver.decoded = None if decoding is None else decoding.batch

    cdef close(self):
        """End the thread, after which `descriptor` may be closed."""
        if self.thread is not None:
            self.waiting.put(None)
            self.thread.join()
            self.thread = None
