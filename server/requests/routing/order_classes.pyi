from collections.abc import Sequence
from typing import final

from everwrite.server.commands.scripting.catalog import Catalog

@final
class OrderClasses:
    def __new__(cls, catalog: Catalog) -> OrderClasses: ...
    def orders(self, words: Sequence[bytes]) -> bool: ...
