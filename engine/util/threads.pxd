"""Native mutexes and conditions. Never take one of them while waiting for the GIL, nor the GIL while holding one."""

from libc.stdint cimport int64_t, uint64_t

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    int pthread_mutex_init(pthread_mutex_t* mutex, const void* attributes)
    int pthread_mutex_destroy(pthread_mutex_t* mutex)
    int pthread_mutex_lock(pthread_mutex_t* mutex)
    int pthread_mutex_unlock(pthread_mutex_t* mutex)
    int pthread_mutex_trylock(pthread_mutex_t* mutex)

cdef extern from *:
    """
    #ifndef EW_RECURSIVE_MUTEX
    #define EW_RECURSIVE_MUTEX
    #include <pthread.h>
    static inline int ew_recursive_mutex_init(pthread_mutex_t* mutex) {
        pthread_mutexattr_t attributes;
        int failed = pthread_mutexattr_init(&attributes);
        if (failed) return failed;
        pthread_mutexattr_settype(&attributes, PTHREAD_MUTEX_RECURSIVE);
        failed = pthread_mutex_init(mutex, &attributes);
        pthread_mutexattr_destroy(&attributes);
        return failed;
    }
    #endif
    """
    # One that the thread which holds it may take again.
    int ew_recursive_mutex_init(pthread_mutex_t* mutex) noexcept nogil

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_cond_t:
        pass
    int pthread_cond_destroy(pthread_cond_t* condition)
    int pthread_cond_wait(pthread_cond_t* condition, pthread_mutex_t* mutex)
    int pthread_cond_signal(pthread_cond_t* condition)
    int pthread_cond_broadcast(pthread_cond_t* condition)

cdef extern from *:
    """
    #include <pthread.h>
    #include <stdint.h>
    #include <time.h>

    static inline uint64_t ew_monotonic_ns(void) {
        struct timespec now;
        clock_gettime(CLOCK_MONOTONIC, &now);
        return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
    }

    /* Waits that a wall clock which steps doesn't lengthen. */
    static inline void ew_cond_init(pthread_cond_t* condition) {
    #ifdef __APPLE__
        pthread_cond_init(condition, NULL);
    #else
        pthread_condattr_t attributes;
        pthread_condattr_init(&attributes);
        pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
        pthread_cond_init(condition, &attributes);
        pthread_condattr_destroy(&attributes);
    #endif
    }

    static inline void ew_cond_wait_ns(pthread_cond_t* condition, pthread_mutex_t* mutex, uint64_t nanoseconds) {
        struct timespec until;
    #ifdef __APPLE__
        until.tv_sec = (time_t)(nanoseconds / 1000000000u);
        until.tv_nsec = (long)(nanoseconds % 1000000000u);
        pthread_cond_timedwait_relative_np(condition, mutex, &until);
    #else
        uint64_t at = ew_monotonic_ns() + nanoseconds;
        until.tv_sec = (time_t)(at / 1000000000u);
        until.tv_nsec = (long)(at % 1000000000u);
        pthread_cond_timedwait(condition, mutex, &until);
    #endif
    }

    static inline void ew_cond_wait_ms(pthread_cond_t* condition, pthread_mutex_t* mutex, int64_t milliseconds) {
        ew_cond_wait_ns(condition, mutex, (uint64_t)milliseconds * 1000000u);
    }
    """
    uint64_t ew_monotonic_ns() noexcept nogil
    void ew_cond_init(pthread_cond_t* condition) noexcept nogil
    void ew_cond_wait_ms(pthread_cond_t* condition, pthread_mutex_t* mutex, int64_t milliseconds) noexcept nogil

cdef extern from *:
    """
    #ifndef EW_SIGNAL
    #define EW_SIGNAL
    #include <stdint.h>

    /* One thread waits, once, for another one's word. */
    #ifdef __linux__
      #include <linux/futex.h>
      #include <sys/syscall.h>
      #include <time.h>
      #include <unistd.h>

      typedef struct { uint32_t given; } ew_signal;

      static inline void ew_signal_init(ew_signal* signal) { signal->given = 0; }

      static inline void ew_signal_wait(ew_signal* signal) {
          while (!__atomic_load_n(&signal->given, __ATOMIC_ACQUIRE))
              syscall(SYS_futex, &signal->given, FUTEX_WAIT_PRIVATE, 0, NULL, NULL, 0);
      }

      static inline int ew_signal_wait_for(ew_signal* signal, uint64_t nanoseconds) {
          struct timespec time;
          time.tv_sec = (time_t)(nanoseconds / 1000000000u);
          time.tv_nsec = (long)(nanoseconds % 1000000000u);
          if (!__atomic_load_n(&signal->given, __ATOMIC_ACQUIRE))
              syscall(SYS_futex, &signal->given, FUTEX_WAIT_PRIVATE, 0, &time, NULL, 0);
          return __atomic_load_n(&signal->given, __ATOMIC_ACQUIRE) != 0;
      }

      static inline void ew_signal_drop(ew_signal* signal) { (void)signal; }

      /* Behind the store the memory may be gone. The call takes its address only, and wakes nobody then. */
      static inline void ew_signal_give(ew_signal* signal) {
          __atomic_store_n(&signal->given, 1, __ATOMIC_RELEASE);
          syscall(SYS_futex, &signal->given, FUTEX_WAKE_PRIVATE, 1, NULL, NULL, 0);
      }
    #else
      #include <pthread.h>

      typedef struct { int given; pthread_mutex_t mutex; pthread_cond_t changed; } ew_signal;

      static inline void ew_signal_init(ew_signal* signal) {
          signal->given = 0;
          pthread_mutex_init(&signal->mutex, NULL);
          ew_cond_init(&signal->changed);
      }

      static inline void ew_signal_drop(ew_signal* signal) {
          pthread_cond_destroy(&signal->changed);
          pthread_mutex_destroy(&signal->mutex);
      }

      static inline void ew_signal_wait(ew_signal* signal) {
          pthread_mutex_lock(&signal->mutex);
          while (!signal->given) pthread_cond_wait(&signal->changed, &signal->mutex);
          pthread_mutex_unlock(&signal->mutex);
          ew_signal_drop(signal);
      }

      static inline int ew_signal_wait_for(ew_signal* signal, uint64_t nanoseconds) {
          int given;
          pthread_mutex_lock(&signal->mutex);
          if (!signal->given) ew_cond_wait_ns(&signal->changed, &signal->mutex, nanoseconds);
          given = signal->given;
          pthread_mutex_unlock(&signal->mutex);
          if (given) ew_signal_drop(signal);
          return given;
      }

      static inline void ew_signal_give(ew_signal* signal) {
          pthread_mutex_lock(&signal->mutex);
          signal->given = 1;
          pthread_cond_signal(&signal->changed);
          pthread_mutex_unlock(&signal->mutex);
      }
    #endif
    #endif
    """
    ctypedef struct ew_signal:
        pass
    void ew_signal_init(ew_signal* signal) noexcept nogil
    void ew_signal_wait(ew_signal* signal) noexcept nogil      # once only: it is gone then
    # Whether it was given: then it is gone, else it can be waited for again. May come back early.
    bint ew_signal_wait_for(ew_signal* signal, uint64_t nanoseconds) noexcept nogil
    void ew_signal_drop(ew_signal* signal) noexcept nogil      # one that nobody will give
    void ew_signal_give(ew_signal* signal) noexcept nogil

cdef extern from *:
    """
    #include <stdint.h>
    /* What was stored before a position was raised, whoever sees the new one on another thread sees, too. */
    static inline void ew_raise(uint64_t* position, uint64_t value) {
        __atomic_store_n(position, value, __ATOMIC_RELEASE);
    }
    static inline uint64_t ew_position(uint64_t* position) { return __atomic_load_n(position, __ATOMIC_ACQUIRE); }
    """
    void ew_raise(uint64_t* position, uint64_t value) noexcept nogil
    uint64_t ew_position(uint64_t* position) noexcept nogil
