"""Runs command handlers that are written in Python, under the store's lock."""

cimport cython
from libc.stdlib cimport free

from everwrite.crdt.databases cimport DATABASES, is_database_id
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.reply_sizes cimport least_reply_bytes, may_outgrow
from everwrite.server.commands.resp.dispatch cimport (
    Call, Command, Family, KeyWalk, client_key, command_of, keys_begin, keys_next, put_stored_key,
    run_nested, selected_id,
)
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX, Reply, reply_raw
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.status cimport Status

import logging

from everwrite.errors import CorruptionError, EverwriteError, ReadOnlyError, WrongTypeError
from everwrite.server.commands.resp.arguments import WRONG_TYPE, CommandError
from everwrite.server.commands.resp.decoding import decode, error_text
from everwrite.server.commands.resp.resp import Error, encode, format_float
from everwrite.storage.checked_table import is_damage

# The Python handlers, by their index in the command table.
HANDLERS = {}


cdef void run_python(Store store, Call* call) noexcept nogil:
    _run_handler(store, call)


cdef bint reply_disk_fault(Reply* reply, error) except -1:
    if is_damage(error):
        reply_status(reply, Status.ERR_CORRUPT if isinstance(error, CorruptionError) else Status.ERR_IO)
    elif isinstance(error, ReadOnlyError):
        reply_status(reply, Status.ERR_READ_ONLY)
    else:
        return False
    return True


cdef void _run_handler(Store store, Call* call) noexcept with gil:
    cdef StoreCall handle = StoreCall.__new__(StoreCall)
    cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
    cdef bytes reply
    cdef size_t i
    handle.call = call
    handle.store = store
    handle.protocol = call.reply.protocol
    try:
        handle.args = [slice_bytes(call.args[i]) for i in range(call.count)]
        while keys_next(&walk) and walk.position:
            handle.args[walk.position] = slice_bytes(client_key(call, walk.key))
        reply = encode(HANDLERS[call.command.index](handle), handle.protocol)
    except CommandError as error:
        reply = encode(error.reply)
    except WrongTypeError:
        reply = encode(WRONG_TYPE)
    except EverwriteError as error:
        call.aborted = True
        if reply_disk_fault(call.reply, error):
            handle.call = NULL
            return
        reply = encode(Error(f"ERR {error}"))
    except MemoryError:
        call.aborted = True
        reply = b"-OOM out of memory; the command was not run\r\n"
    except Exception:
        logging.getLogger("everwrite.frontend").exception("command %s failed", handle.args[0])
        call.aborted = True
        reply = b"-ERR internal error: see the node's log\r\n"
    handle.call = NULL
    reply_raw(call.reply, <const char*>reply, len(reply))


cdef bytes _argument(value):
    if type(value) is bytes:
        return value
    if isinstance(value, bytes):
        return bytes(value)
    return format_float(value) if isinstance(value, float) else str(value).encode()


@cython.final
cdef class StoreCall:
    """The command that a Python handler runs; valid until the handler returns.

    `args` are its words, with the keys as the client names them. `protocol` is 2 or 3.
    """

    cdef Call* live(self) except NULL:
        if self.call == NULL:
            raise RuntimeError("the command has returned")
        return self.call

    @property
    def database(self):
        """The database id of the commands that `run` runs. Set it back before the handler returns."""
        return self.live().database

    @database.setter
    def database(self, int database):
        if not is_database_id(database):
            raise CommandError("ERR DB index is out of range")
        self.live().database = database

    def database_id(self, int number):
        """The id that a database number has for the client. Raises CommandError unless it is 0 to 15."""
        if not 0 <= number < DATABASES:
            raise CommandError("ERR DB index is out of range")
        return selected_id(self.live(), number)

    @property
    def depth(self):
        """How many commands enclose this one."""
        return self.live().depth

    @property
    def sharded(self):
        """Whether the region has several replica sets."""
        return self.live().sharded

    @property
    def host(self):
        """The node's services, or None."""
        return <object>self.call.host if self.live().host != NULL else None

    def key(self, bytes stored not None):
        """A stored key of this call's database as the client names it."""
        return slice_bytes(client_key(self.live(), bytes_slice(stored)))

    def stored(self, bytes key not None):
        """A key of this call's database as the store names it."""
        cdef Buffer name
        buffer_init(&name)
        try:
            if put_stored_key(&name, self.live().databases, self.call.database, bytes_slice(key)):
                raise MemoryError("out of memory")
            return slice_bytes(buffer_slice(&name))
        finally:
            buffer_free(&name)

    def run(self, *words, int protocol=3):
        """Run a command as a step of this one and return its reply, decoded; sets are lists.

        Words are bytes, text or numbers. Raises `CommandError` for an error reply.
        """
        reply = self._run([_argument(word) for word in words], protocol, True)
        if reply.startswith(b"-"):
            raise CommandError(error_text(reply))
        return decode(reply)

    def run_raw(self, words, int protocol, *, bint internal=True):
        """Run a command (a list of bytes) and return its encoded reply. Not `internal`: a client has asked for it."""
        return self._run(words, protocol, internal)

    cdef bytes _run(self, words, int protocol, bint internal):
        cdef Call inner = self.live()[0]
        cdef Reply reply
        cdef Buffer output
        if not words:
            raise ValueError("a command has at least one word")
        cdef Slice* args = bytes_slices(words)
        buffer_init(&output)
        reply.out = &output
        reply.protocol = protocol
        reply.failed = 0
        reply.limit = REPLY_BYTES_MAX
        inner.reply = &reply
        inner.internal |= internal
        try:
            run_nested(self.store, &inner, args, len(words))
            self.call.hits = inner.hits
            self.call.misses = inner.misses
            self.call.aborted |= inner.aborted
            if reply.failed:
                raise MemoryError("out of memory")
            return slice_bytes(buffer_slice(&output))
        finally:
            free(args)
            buffer_free(&output)

    def has_room(self, size_t used, size_t done, list commands not None):
        """Whether the reply may hold those of `commands` (lists of bytes), whose first `done` have `used` bytes."""
        cdef Call* call = self.live()
        cdef size_t room = call.reply.limit - call.reply.out.size
        cdef const Command* command
        cdef Slice* args
        for words in commands[done:] if done and may_outgrow(used, room, done, len(commands)) else ():
            args = bytes_slices(words)
            command = command_of(args, len(words))
            foreseen = used <= room and command != NULL and command.family == Family.FAMILY_READ
            if foreseen:
                used += least_reply_bytes(
                    self.store, command, args, len(words), call.databases, call.database, room - used
                )
            free(args)
            if not foreseen:
                break
        return used <= room

    def abort(self):
        """Roll back the enclosing atomic group when it ends."""
        self.live().aborted = True

    def block(self, timeout_ms, retry=()):
        """Block the client for `timeout_ms` (0: no timeout); the handler returns the reply for a timeout.

        `retry` is the command to run when a key changes, as a list of bytes; by default the same one.
        """
        cdef Call* call = self.live()
        cdef bytes text = encode(list(retry)) if retry else b""
        if call.retry == NULL:
            return
        call.retry.size = 0
        if put_bytes(call.retry, <const char*>text, len(text)) < 0:
            raise MemoryError("out of memory")
        call.blocks = True
        call.block_ms = timeout_ms
