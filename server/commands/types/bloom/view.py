"""Bloom filters in the dashboard."""

from everwrite.server.commands.rdb.key_reader import as_map
from everwrite.server.commands.types.pages import Page, PageReader, View


class BloomView(View):
    """A filter has no items to list, so it is shown by its BF.INFO."""

    kinds = ("bloom",)
    page_commands = ((b"BF.INFO", None),)

    async def page(self, reader: PageReader, position: bytes) -> Page:
        info = as_map(await reader.run(b"BF.INFO", None))
        return Page(facts=[(name.decode(), f"{value:,}".encode()) for name, value in info.items() if value is not None])
