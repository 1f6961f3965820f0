"""Options of forwarded commands: the bits of `Forward.flags`, and the refusal that asks for other options."""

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

# The target would run a write outside its tenure, so the sender must not ask for recorded replies.
WOULD_DEFER: Final = "a deferred write cannot be recorded"
