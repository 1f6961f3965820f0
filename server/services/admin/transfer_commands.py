"""EW.IMPORT and EW.EXPORT, by which the tools register; docs/internals/formats/transfers.md has their actions."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from everwrite.crdt.database_keys import DATABASES, database_number
from everwrite.errors import ConfigError, EverwriteError, ServerError
from everwrite.server.commands.handlers.flush_history import recent_flushes
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, integer, shown, word
from everwrite.server.control.operations.backup_schedules import Turn
from everwrite.server.control.operations.transfer_records import Progress, Survey, Transfer

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.operations.transfers import Transfers
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.admin.host import Handlers

__all__ = ["transfer_commands"]


def transfer_commands(transfers: Transfers, store: Database, access: Access) -> Handlers:
    """The handlers for `Control`."""

    def survey(kinds: tuple[str, ...]) -> bytes:
        flushed_ms: dict[int, int] = {}
        for flush in sorted(recent_flushes(store), key=lambda each: each.at_ms):
            numbers = range(DATABASES) if flush.database is None else [database_number(flush.database)]
            flushed_ms |= dict.fromkeys(numbers, flush.at_ms)
        found = [each for each in transfers.records.all() if each.kind in kinds]
        return msgspec.json.encode(Survey(transfers.host.region, store.now_ms(), found, flushed_ms))

    async def begin(transfer: Transfer) -> bytes:
        return msgspec.json.encode(await transfers.begin(transfer))

    def later(client: Client, work: Callable[[], Awaitable[object]]) -> object:
        async def answer() -> object:
            with _as_replies():
                return await work()

        client.limit_seconds = 0  # the requests to the nodes have their own
        return access.later(client, answer)

    def run(kinds: tuple[str, ...], client: Client, args: list[bytes]) -> object:
        def checked(name: str) -> str:
            if name.partition(":")[0] not in kinds:
                raise CommandError(f"ERR {shown(args[0])} is only for: {', '.join(kinds)}")
            return name

        with _as_replies():
            match word(args[1]), *args[2:]:
                case ("survey",):
                    return survey(kinds)
                case ("clock",):
                    return later(client, transfers.clock)
                case ("forgotten",):
                    return transfers.forgotten.lost()
                case "begin", bytes(text):
                    transfer = msgspec.json.decode(text, type=Transfer)
                    checked(transfer.id)
                    if transfer.checkpoint not in ("", f"everwrite:{transfer.kind}:{transfer.subject}"):
                        raise CommandError("ERR the checkpoint is not that of this transfer")
                    return later(client, partial(begin, transfer))
                case "turn", bytes(text) if "export" in kinds:
                    return int(transfers.schedules.report(msgspec.json.decode(text, type=Turn)))
                case "attach", bytes(name), bytes(number):
                    transfers.attach(client, checked(shown(name)), integer(number))
                case "report", bytes(name), bytes(number), bytes(text):
                    transfers.report(checked(shown(name)), integer(number), msgspec.json.decode(text, type=Progress))
                    transfers.fence(spared=client)
                case _:
                    raise CommandError(SYNTAX)
        return OK

    return {"ew.import": partial(run, ("import", "restore")), "ew.export": partial(run, ("export",))}


@contextmanager
def _as_replies() -> Iterator[None]:
    try:
        yield
    except CommandError:
        raise
    except ServerError as error:
        raise CommandError(f"{error.code} {error}") from None
    except ConfigError as error:
        raise CommandError(f"CONFLICT {error}") from None
    except (EverwriteError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CommandError(f"ERR {error}") from None
