from typing_extensions import disjoint_base

FLAG_NAMES: tuple[str, ...]
LEGACY: int

@disjoint_base
class KeyScope: ...
