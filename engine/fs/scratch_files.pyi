from typing_extensions import disjoint_base

from everwrite.fs.files import Files

@disjoint_base
class ScratchFiles(Files): ...
