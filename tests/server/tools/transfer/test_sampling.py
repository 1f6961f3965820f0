"""What `everwrite preset suggest` learns from the bindings that Celery leaves in a broker."""

import pytest

from everwrite.server.common.settings.presets.suggestions import Sample, suggest
from everwrite.server.tools.transfer.sampling import _add, _binding_facts


@pytest.mark.parametrize("separator", ["\x06\x16", ":", "|", "::", "/", "__"])
@pytest.mark.parametrize(
    ("key", "pattern", "queue"), [("emails", "", "emails"), ("k", "", "a--b"), ("feed.#", r"^feed\..*?$", "feeds")]
)
def test_queues_and_the_control_channel_are_found_with_any_separator(separator, key, pattern, queue):
    if separator == "__" and "--" in queue:
        queue = "a-b"  # else either could be the separator
    bindings = {
        "tasks": (key, pattern, queue),
        "shop.pidbox": ("", "", "celery@one.shop.pidbox"),
        "reply.shop.pidbox": ("id", "", "id.reply.shop.pidbox"),
        "celery.pidbox": ("", "", "celery@one.celery.pidbox"),
        "celeryev": ("worker.#", r"^worker\..*?$", "celeryev.id"),
    }
    sample = Sample([], [])
    for exchange, parts in bindings.items():
        name = f"_kombu.binding.{exchange}".encode()
        _add(sample, 5, name, _binding_facts(5, name, [separator.join(parts).encode()]))
    assert suggest(sample).arguments == ["celery", "celery=/5.shop.pidbox", f"celery={queue}"]
