"""The package whose extension holds a Cython module. The build and the importer share this rule."""

# These call each other on hot paths, where one extension lets the compiler inline.
COMPILED_WITH = {
    "everwrite.types": "everwrite.keys",
    "everwrite.server.commands.types": "everwrite.server.commands.handlers",
}


def package_of(module: str) -> str:
    """The package that compiles a module. Subfolders belong to the package of their layer."""
    if module.startswith("everwrite.server.search."):
        return "everwrite.server.search"
    if module.startswith("everwrite.types.") and module.endswith("_access"):
        return "everwrite.bindings"  # a type's bindings need `Store`
    package = ".".join(module.split(".")[:-1][: 4 if module.startswith("everwrite.server.") else 2])
    return COMPILED_WITH.get(package, package)
