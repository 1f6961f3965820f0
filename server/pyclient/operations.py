"""The operations that clients, sessions and pipelines have."""

from everwrite.client import commands
from everwrite.client.generated_views import Views
from everwrite.client.modes import Mode, operation

__all__ = ["Operations"]


class Operations(Views[Mode]):
    """Single commands. A subclass sends or records them in `_call`."""

    execute = operation(commands.execute)
    get = operation(commands.get)
    put = operation(commands.put)
    delete = operation(commands.delete)
    pop = operation(commands.pop)
    exists = operation(commands.exists)
    get_many = operation(commands.get_many)
    put_many = operation(commands.put_many)
    delete_many = operation(commands.delete_many)
    expire = operation(commands.expire)
    persist = operation(commands.persist)
    ttl = operation(commands.ttl)
    why = operation(commands.why)
    siblings = operation(commands.siblings)
    resolve = operation(commands.resolve)
    quota = operation(commands.quota)
