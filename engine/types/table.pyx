"""The table of data types. A kind's index in `KINDS` is its number in `state.Kind`, in stores and in changes."""

from everwrite.crdt.kind_traits cimport install_kinds
from everwrite.keys.data_type cimport DataType

from functools import cache

from everwrite.keys.ttl.hidden_elements import EndedStatePart, HiddenPart
from everwrite.types.bloom.kind import BloomType
from everwrite.types.bounded_counters.kind import BoundedCounterType
from everwrite.types.hashes.kind import FieldTtlPart, HashType
from everwrite.types.hyperloglog.kind import HyperLogLogType
from everwrite.types.json.kind import JsonType
from everwrite.types.lists.kind import ListType
from everwrite.types.registers.kind import FlagType, MaxType, MinType, MultiType
from everwrite.types.sets.kind import SetType
from everwrite.types.sorted_sets.kind import SortedSetType
from everwrite.types.streams.kind import StreamType
from everwrite.types.strings.kind import BitsPart, StringType

KINDS = (
    DataType(), StringType(), SetType(), HashType(), MultiType(), FlagType(), MaxType(), MinType(), HyperLogLogType(),
    BoundedCounterType(), SortedSetType(), ListType(), StreamType(), FieldTtlPart(), JsonType(), BitsPart(),
    BloomType(), EndedStatePart(), HiddenPart(),
)
install_kinds(KINDS)

KIND_NAMES = ("none", *[kind.name for kind in KINDS[1:]])
EVENT_NAMES = tuple([kind.event_name or KIND_NAMES[kind.kind] for kind in KINDS])
REDIS_NAMES = tuple([kind.redis_name or EVENT_NAMES[kind.kind] for kind in KINDS])
KIND_NUMBERS = {name: number for number, name in enumerate(KIND_NAMES) if name}
TYPE_NAMES = tuple(KIND_NUMBERS)[1:]
# The NAME of each `everwrite.types.NAME`. The server has a type's commands in a folder of the same name.
TYPE_FOLDERS = tuple(dict.fromkeys([type(kind).__module__.split(".")[2] for kind in KINDS if kind.name]))


@cache
def types_with(str traits):
    """The names, also those in the feed, of the types that have all these flags of `KindTraits`."""
    found = [kind.kind for kind in KINDS if kind.name and set(traits.split()) <= set(kind.traits.split())]
    return frozenset([names[number] for number in found for names in (KIND_NAMES, EVENT_NAMES)])
