"""The effective rules of one key in plain lines, for `everwrite why` and the dashboard."""

from typing import Final

from everwrite.server.common.planning.effects import limit_text
from everwrite.server.common.settings.effective_rules import EffectiveRules

__all__ = ["key_rules"]

_POLICIES: Final = {
    "lww": "the last writer of a string wins, and other types merge",
    "siblings": "concurrent values of a string are kept as siblings",
    "custom": "a resolver merges concurrent values of a string",
    "delete-wins": "the last writer wins, and a delete also removes concurrent updates",
}


def key_rules(rules: EffectiveRules, number: int, key: bytes, region: str, ordering: str) -> list[str]:
    """The rules of a key as the clients of a region name it, each with the setting behind it.

    `ordering`: the line for a key that several regions write.
    """
    keys = rules.of_key(number, key, region)
    sources = rules.sources(keys)
    scope, stored = "global, one key for all regions", ", ".join(keys.stored_in) or "no region"
    if keys.is_regional:
        scope = f"regional, so each region has its own key; this one is in database {keys.database} of {keys.instance}"
    if standbys := [each for each in keys.stored_in if each not in keys.readers]:
        stored += f"; hidden from the clients of {', '.join(standbys)}"
    lines = [
        ("scope", scope, sources.scope),
        ("stored in", stored, sources.storage),
        (
            "written by",
            (", ".join(keys.writers) or "no region") + ", with automatic failover" * keys.automatic,
            sources.writer,
        ),
        ("conflicts", _POLICIES.get(keys.policy, keys.policy), sources.policy),
    ]
    if keys.limit.size:
        lines.append(("limit", limit_text(keys.pool, keys.limit), sources.limit))
    shown = [f"{name}: {text} ({', '.join(source) or 'the default'})" for name, text, source in lines]
    return shown + [ordering] * (len(keys.writers) > 1)
