"""Decoding batches on a thread; see batch_decoder.pxd."""

cimport cython

import queue
import threading

from everwrite.crdt.clock cimport vector_merge
from everwrite.replica.decoded_batch cimport DecodedBatch
from everwrite.replica.store cimport Store
from everwrite.server.replication.replicator.syncer cimport eventfd_write
from everwrite.util.status cimport check


@cython.final
cdef class Decoding:
    """A batch that was submitted."""


@cython.final
cdef class BatchDecoder:
    """Decodes for `store`, and signals the eventfd `descriptor` after each batch. The first one starts the thread."""

    def __cinit__(self, Store store not None, int descriptor):
        self.store, self.descriptor, self.waiting, self.finished = store, descriptor, queue.SimpleQueue(), []

    cdef Decoding submit(self, connection, message):
        cdef Decoding decoding = Decoding()
        decoding.connection, decoding.message, decoding.batch = connection, message, DecodedBatch(message.data)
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
