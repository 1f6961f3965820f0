"""Options of forwarded commands: the bits of `Forward.flags`, and the refusals that ask for other options."""

from typing import Final

# Ask a majority and run at any coordinator, as a region without leases does.
LEADERLESS: Final = 1
# Ask a majority first, even at a leader that has caught up.
ASK: Final = 2
# The sender cannot reach the leader: the target may forward the commands once more.
RELAY: Final = 4
# Each command comes with its database, user and session token; see connections/context.pxd.
CONTEXT: Final = 8
# A wait for a blocked client; see routing/blocking.pxd. The same number with no commands cancels it.
BLOCKING: Final = 16
# Record the replies of reads too: a later write of the same client keeps them from being repeated.
RECORD_READS: Final = 32
# Never sent. The command is not run: it takes a call to the node of its key; see `Remote.route`.
CALL: Final = 64
# That call must not be repeated once it may have been executed.
CALL_WRITES: Final = 128
# The target may return commands with REPLIES_FULL or REPLY_WITHHELD; see routing/pacing.pxd.
BOUNDED: Final = 256
# The sender has few such batches in flight, so they get large replies even on a congested link.
PACED: Final = 512
# Never sent. The link that the batch came on has a backlog.
CONGESTED: Final = 1024
# Never sent. The scan is that of a flush, which need not see whole transactions.
FLUSHING: Final = 4096
# The bit 8192 is FLAG_UNORDERED, which only the reactor reads; see routing/levels.pxd.

# The target would run a write outside its tenure, so the sender must not ask for recorded replies.
WOULD_DEFER: Final = "a deferred write cannot be recorded"
# The batch's replies have reached their limit.
REPLIES_FULL: Final = "the replies are too large for one batch"
# The next command has a large reply, for which the sender has to ask with PACED. It has had no effect.
REPLY_WITHHELD: Final = "the next reply is too large for a congested link"
