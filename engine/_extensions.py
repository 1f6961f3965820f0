"""Imports each `.pyx` file as a module, although those of a package are compiled into one extension, `_native`.

Such a module is a copy of its part of the extension's namespace, so an assignment to it does not reach the compiled
code. A subclass of ModuleType could forward it, but would make every `module.function(...)` call slower. See
docs/internals/build.md.
"""

import importlib
import itertools
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from everwrite._units import package_of

# The contents of each module whose extension is loaded, by import name.
_NAMESPACES: dict[str, dict[str, Any]] = {}


def register(extension: dict[str, Any], module: str, docstring: str | None, defined: str, imported: str) -> None:
    """Record a module. Its extension calls this after running the module's top-level code.

    Args:
        extension: The extension's globals.
        module: The module's import name.
        docstring: The module's docstring.
        defined: The names that the module defines, separated by spaces. Those of C declarations are ignored.
        imported: The names that it imports.
    """
    for name in defined.split():
        _set_module(extension.get(name), extension["__name__"], module)
    namespace = {name: extension[name] for name in f"{defined} {imported}".split() if name in extension}
    if "__all__" in extension:
        namespace["__all__"] = extension.pop("__all__")
    exported = extension.get("__pyx_capi__", {})
    functions = {name: exported[name] for name in defined.split() if name in exported}
    _NAMESPACES[module] = namespace | {"__doc__": docstring, "__pyx_capi__": functions}


def _set_module(value: Any, extension: str, module: str) -> None:
    """Make a function, or a class and its methods, name the module that defines it."""
    if isinstance(value, type):
        for member in vars(value).values():
            if not isinstance(member, type):
                _set_module(getattr(member, "__func__", member), extension, module)
    if callable(value) and getattr(value, "__module__", None) == extension:
        value.__module__ = module


class _Importer:
    """Finder and loader of the modules that have a `.pyx` file."""

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        # Not derived from importlib.abc.Loader, whose import would slow down `import everwrite`.
        loader: Any = self
        for folder in (path or ()) if name.startswith("everwrite.") else ():
            source = Path(folder, f"{name.rpartition('.')[2]}.pyx")
            if source.is_file():
                spec = ModuleSpec(name, loader, origin=str(source))
                spec.has_location = True
                return spec
            if source.name.startswith("generated_"):
                raise ModuleNotFoundError(f"{name} is written by the build: run `pip install -e .`", name=name)
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        # A package's extensions depend only on those with lower numbers.
        for number in itertools.count(1):
            extension = f"{package_of(name)}._native{number if number > 1 else ''}"
            try:
                importlib.import_module(extension)
            except ModuleNotFoundError as error:
                if error.name != extension:
                    raise
                raise ModuleNotFoundError(f"{name} is not compiled: run `pip install -e .`", name=name) from None
            if name in _NAMESPACES:
                vars(module).update(_NAMESPACES[name])
                return


sys.meta_path.append(_Importer())
