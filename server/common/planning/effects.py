"""What the difference between the old and the new rules of one range means for its keys."""

from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

from everwrite.crdt.database_keys import is_regional_id
from everwrite.server.common.planning.sizes import bytes_text
from everwrite.server.common.settings.effective_rules import EffectiveRules, Range
from everwrite.server.common.settings.memory_settings import MemoryLimit

__all__ = ["Kind", "PlannedEffect", "is_deleted", "limit_text", "steps_of"]

Kind = Literal["scope", "copy", "remove", "hide", "delete", "writer", "policy", "limit", "evict"]
_KEEPS_SIBLINGS: Final = ("siblings", "custom")


class PlannedEffect(NamedTuple):
    """One thing that happens to keys, in or to `regions`. `ends`: the guarantee that no longer holds."""

    kind: Kind
    text: str
    regions: tuple[str, ...] = ()
    ends: str = ""
    irreversible: bool = False


def steps_of(old: Range, new: Range | None, after: EffectiveRules) -> Iterator[PlannedEffect]:
    """The steps from `old` to the range of the same stored keys, which is None if no client can name them."""
    if old.is_regional and (new is None or not new.is_regional):
        yield PlannedEffect("scope", "made global", ends="one region writes each key")
    elif new is None or new.instance != old.instance:
        kept = f", and kept by {new.instance}" if new else ""
        if old.owner:
            text = f"made regional{kept}, so its home {old.owner} no longer writes them for all regions"
            yield PlannedEffect("scope", text, ends="a lock or counter is one for all regions")
        else:
            yield PlannedEffect("scope", f"made regional{kept}", ends="all regions share the keys")
    if new is None:
        return
    yield from _storage(old, new, after)
    if new.readers and new.instance == old.instance:
        yield from _writers(old, new)
    if new.policy != old.policy:
        ends = "a delete removes concurrent updates" * (old.policy == "delete-wins")
        if old.policy in _KEEPS_SIBLINGS and new.policy not in _KEEPS_SIBLINGS:
            ends = "concurrent values are kept"
        yield PlannedEffect("policy", f"merged by {new.policy} instead of {old.policy}", ends=ends)
    if new.limit.size and (new.limit, new.pool) != (old.limit, old.pool):
        ends = "no key is evicted" * (new.limit.evicts and not old.limit.evicts)
        if new.limit.evicts and old.limit.evicts and old.limit.is_volatile and not new.limit.is_volatile:
            ends = "only keys with a TTL are evicted"
        yield PlannedEffect("limit", f"under {limit_text(new.pool, new.limit)}", ends=ends)
    elif old.limit.size and not new.limit.size:
        yield PlannedEffect("limit", "no longer limited")


def limit_text(pool: int | None, limit: MemoryLimit) -> str:
    """Names the limit of a database number, or of the cluster."""
    owner = "the cluster" if pool is None else f"database {pool}"
    return f"{owner}'s maxmemory of {bytes_text(limit.size)} with {limit.policy}"


def is_deleted(old: Range, new: Range, after: EffectiveRules) -> bool:
    """Whether a range is handed back to an expelled region, which deletes all but a keeper's keys."""
    return bool(old.alias) and not new.alias and new.instance not in after.regions and is_regional_id(new.stored_id)


def _storage(old: Range, new: Range, after: EffectiveRules) -> Iterator[PlannedEffect]:
    gained, lost = _without(new.stored_in, old.stored_in), _without(old.stored_in, new.stored_in)
    if is_deleted(old, new, after):
        yield PlannedEffect("delete", f"deleted, because {new.instance} was expelled", old.stored_in, irreversible=True)
    elif old.stored_in and not new.stored_in:
        if any(each in after.regions for each in lost):
            yield PlannedEffect("hide", "allowed in no region", lost, "clients can use the keys")
        else:
            yield PlannedEffect("delete", f"lost with {', '.join(lost)}", lost, irreversible=True)
        return
    elif old.readers and not new.readers:
        text = "served by no region" + " until `everwrite database take-over`" * new.is_regional
        yield PlannedEffect("hide", text, old.readers, "clients can use the keys")
    if gained:
        ends = f"stored only in {', '.join(old.stored_in)}" * bool(old.stored_in)
        yield PlannedEffect("copy", f"copied to {', '.join(gained)}", gained, ends, irreversible=bool(ends))
    if lost:
        ends = "a second region has a copy" * (len(new.stored_in) == 1 < len(old.stored_in))
        yield PlannedEffect("remove", f"removed from {', '.join(lost)}", lost, ends, irreversible=True)


def _writers(old: Range, new: Range) -> Iterator[PlannedEffect]:
    # A region that gains or loses shared keys also begins or ceases to write them, which needs no line of its own.
    staying = {*old.readers} & {*new.readers}
    same = old.writers == new.writers if new.owner else staying & {*old.writers} == staying & {*new.writers}
    if same and (old.owner, old.automatic, old.alias) == (new.owner, new.automatic, new.alias):
        return
    text, ends = f"written by {', '.join(new.writers) or 'no region'}", ""
    text += f" as database {new.alias}" * bool(new.alias) + ", with automatic failover" * new.automatic
    if not new.writers:
        ends = "clients can write the keys"
    elif old.owner and not new.owner:
        ends = "one region writes each key"
    elif new.owner and not old.owner and len(new.readers) > 1:
        ends = "every region can write during a partition"
    elif old.automatic and not new.automatic:
        ends = "the home fails over automatically"
    yield PlannedEffect("writer", text, new.writers, ends)


def _without(regions: Iterable[str], others: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(each for each in regions if each not in others)
