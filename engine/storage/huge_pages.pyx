"""Memory straight from the system; see huge_pages.pxd."""

from libc.stdint cimport uint8_t, uintptr_t
from libc.stdlib cimport free
from posix.mman cimport (
    MADV_DONTNEED, MAP_ANONYMOUS, MAP_FAILED, MAP_PRIVATE, PROT_READ, PROT_WRITE, madvise, mmap, munmap,
)

import threading

__all__ = ["keep_spare_pages"]

cdef extern from *:
    """
    #include <pthread.h>
    #include <sys/mman.h>
    static void ew_advise_huge(void* at, size_t size) {
    #ifdef MADV_HUGEPAGE
        madvise(at, size, MADV_HUGEPAGE);
    #else
        (void)at; (void)size;
    #endif
    }
    /* Protects the spare pages. Only a process that keeps some takes it. */
    static pthread_mutex_t ew_spares_mutex = PTHREAD_MUTEX_INITIALIZER;
    static pthread_cond_t ew_spare_taken = PTHREAD_COND_INITIALIZER;
    #define ew_lock_spares() pthread_mutex_lock(&ew_spares_mutex)
    #define ew_unlock_spares() pthread_mutex_unlock(&ew_spares_mutex)
    #define ew_await_spare_taken() pthread_cond_wait(&ew_spare_taken, &ew_spares_mutex)
    #define ew_tell_spare_taken() pthread_cond_signal(&ew_spare_taken)
    """
    void ew_advise_huge(void* at, size_t size) noexcept nogil
    void ew_lock_spares() noexcept nogil
    void ew_unlock_spares() noexcept nogil
    void ew_await_spare_taken() noexcept nogil
    void ew_tell_spare_taken() noexcept nogil

cdef enum:
    SPARE_PAGES = 3
    SPARE_PAGES_RESERVED = 1           # for the memtable, whose growth cannot wait
    SMALL_PAGE_MIN = 4 << 10
    SMALL_PAGE_MAX = 64 << 10
    RETURNED_BYTES_MIN = 1 << 20

cdef void* _spare_pages[SPARE_PAGES]
cdef int _spare_count = 0
cdef bint _keeps_spares = False
cdef bint _wants_spares = False        # a signal alone is lost if the thread is not waiting yet


cdef void* _map_huge_page() noexcept nogil:
    cdef void* mapped = mmap(NULL, 2 * HUGE_PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
    if mapped == MAP_FAILED:
        return NULL
    # The upper end, so that it adjoins the mapping before it and the kernel can merge the two.
    cdef size_t before = HUGE_PAGE - <uintptr_t>mapped % HUGE_PAGE
    cdef uint8_t* page = <uint8_t*>mapped + before
    munmap(mapped, before)
    if before < HUGE_PAGE:
        munmap(page + HUGE_PAGE, HUGE_PAGE - before)
    ew_advise_huge(page, HUGE_PAGE)
    return page


cdef void* huge_page_new() noexcept nogil:
    global _spare_count, _wants_spares
    cdef void* page = NULL
    if _keeps_spares:
        ew_lock_spares()
        if _spare_count:
            _spare_count -= 1
            page = _spare_pages[_spare_count]
        _wants_spares = True
        ew_unlock_spares()
        ew_tell_spare_taken()
    return page if page != NULL else _map_huge_page()


cdef void huge_page_free(void* page) noexcept nogil:
    munmap(page, HUGE_PAGE)


cdef bint huge_pages_are_scarce() noexcept nogil:
    if not _keeps_spares:
        return False
    ew_lock_spares()
    cdef bint scarce = _spare_count <= SPARE_PAGES_RESERVED
    ew_unlock_spares()
    return scarce


cdef void free_to_system(void* memory, size_t size) noexcept nogil:
    cdef size_t before = -<uintptr_t>memory % SMALL_PAGE_MAX
    if size >= RETURNED_BYTES_MIN:
        madvise(<uint8_t*>memory + before, (size - before) // SMALL_PAGE_MAX * SMALL_PAGE_MAX, MADV_DONTNEED)
    free(memory)


cdef void _supply_pages() noexcept nogil:
    """Refill the spare pages whenever one is wanted. A node that never wants one holds none."""
    global _spare_count, _wants_spares
    cdef uint8_t* page
    cdef size_t i
    ew_lock_spares()
    while True:
        while not _wants_spares:
            ew_await_spare_taken()
        _wants_spares = False
        while _spare_count < SPARE_PAGES:
            ew_unlock_spares()
            page = <uint8_t*>_map_huge_page()
            # Each small page, in case the system has no huge one.
            for i in range(HUGE_PAGE // SMALL_PAGE_MIN if page != NULL else 0):
                page[i * SMALL_PAGE_MIN] = 0
            ew_lock_spares()
            if page == NULL:
                break
            _spare_pages[_spare_count] = page
            _spare_count += 1


def _run_page_supply():
    with nogil:
        _supply_pages()


def keep_spare_pages():
    """Start the thread that touches pages in advance. It never ends, and a forked child must open no store."""
    global _keeps_spares
    if not _keeps_spares:
        threading.Thread(target=_run_page_supply, name="everwrite-pages", daemon=True).start()
        _keeps_spares = True
