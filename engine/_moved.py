"""Import paths of earlier releases. Each one resolves lazily to the same module object as the current path."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final

MOVED: Final = {
    "everwrite.backup": "everwrite.integrity.backup",
    "everwrite.database": "everwrite.api.database",
    "everwrite.discarded": "everwrite.bindings.discarded",
    "everwrite.faulty_files": "everwrite.fs.faulty_files",
    "everwrite.files": "everwrite.fs.files",
    "everwrite.memory_files": "everwrite.fs.memory_files",
    "everwrite.ordered_views": "everwrite.api.ordered_views",
    "everwrite.register_views": "everwrite.api.register_views",
    "everwrite.report": "everwrite.integrity.report",
    "everwrite.server.cli": "everwrite.server.cmdline.cli",
    "everwrite.server.config": "everwrite.server.conf.config",
    "everwrite.server.node_config": "everwrite.server.conf.node_config",
    # A running node starts these two by name, also after the package was upgraded under it.
    "everwrite.server.resolver_worker": "everwrite.server.conflicts.resolver_worker",
    "everwrite.server.services.resolver_worker": "everwrite.server.conflicts.resolver_worker",
    "everwrite.siblings": "everwrite.bindings.siblings",
    "everwrite.snapshot": "everwrite.api.snapshot",
    "everwrite.stability": "everwrite.crdt.stability",
    "everwrite.version_vector": "everwrite.crdt.version_vector",
    "everwrite.watched_files": "everwrite.fs.watched_files",
    "everwrite.write_batch": "everwrite.bindings.write_batch",
}
# Packages that exist only as the parents of old paths.
REMOVED_PACKAGES: Final = frozenset({"everwrite.server.services"})


class _Importer:
    """Finder and loader of the old paths."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        # Not derived from importlib.abc.Loader, whose import would slow down `import everwrite`.
        loader: Any = self
        if name in REMOVED_PACKAGES:
            return ModuleSpec(name, loader, is_package=True)
        return ModuleSpec(name, loader, origin=MOVED[name]) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in REMOVED_PACKAGES:
            vars(module)["__getattr__"] = lambda name: submodule(module.__name__, name)
        else:
            sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])

    def get_code(self, name: str) -> CodeType | None:
        """Support `python -m OLD_PATH`."""
        spec: Any = importlib.util.find_spec(MOVED[name])
        code: CodeType | None = spec.loader.get_code(spec.name)
        return code


def install() -> None:
    """Make the old paths importable, ahead of any stale extension module that still has such a name."""
    sys.meta_path.insert(0, _Importer())


def submodule(package: str, name: str) -> ModuleType:
    """Resolve `package.name` for a package's `__getattr__`. Raises AttributeError unless it is an old path."""
    if f"{package}.{name}" not in MOVED:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")
