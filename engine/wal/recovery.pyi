from typing import NamedTuple

from everwrite.fs.files import Files, _Path
from everwrite.wal.reader import WalReader
from everwrite.wal.watermark import Watermark
from everwrite.wal.writer import WalWriter

SEGMENT_BYTES: int
SEGMENT_BYTES_MIN: int

class OpenedLog(NamedTuple):
    writer: WalWriter
    reader: WalReader
    dropped_bytes: int
    dropped_at: int

def open_log(
    files: Files,
    folder: _Path,
    store_id: int,
    *,
    replay_from: int,
    durable_to: int = 0,
    segment_bytes: int = ...,
    fresh: bool = False,
    watermark: Watermark | None = None,
    reader_type: type[WalReader] = ...,
) -> OpenedLog: ...
def check_log_tail(files: Files, folder: _Path, store_id: int, position: int, durable_to: int) -> None: ...
