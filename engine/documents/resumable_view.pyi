from typing import final

from everwrite.types.json.json_view import JsonView

__all__ = ["ResumableView"]

@final
class ResumableView(JsonView):
    hides_survivors: bool
    def attach(self, document: JsonView) -> None: ...
    def detach(self) -> None: ...
    def renew(self) -> None: ...
