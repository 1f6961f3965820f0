"""`everwrite resolver`: look whether a handler that makes one value of siblings is fit for that."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from everwrite.errors import ConfigError, EverwriteError
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.services.conflicts.resolver_worker import Handler, Sibling

__all__ = ["resolver"]


@click.group()
def resolver() -> None:
    """Test a custom conflict resolver."""


@resolver.command()
@click.argument("name", metavar="MODULE:FUNCTION")
@click.option("--example", "examples", multiple=True, help="A valid value for the resolver. Repeatable.")
@click.option("--count", type=click.IntRange(1, 100_000), default=500, show_default=True, help="Number of test cases.")
def check(name: str, examples: tuple[str, ...], count: int) -> None:
    """Check that a resolver converges.

    Regions resolve siblings at different times and write the results back, so a resolver must be deterministic,
    commutative, idempotent and associative. Shows the smallest counterexample. Without --example, values are short
    texts.
    """
    from everwrite.server.services.conflicts.resolver_worker import load

    sys.path.insert(0, str(Path.cwd()))
    try:
        handler = load(name)
    except Exception as error:
        raise ConfigError(f"{name} can't be loaded: {type(error).__name__}: {error}") from error
    broken = _search(handler, [example.encode() for example in examples], count)
    if broken is None:
        click.echo(f"{name}: no counterexample in {plural(count, 'case')}")
        return
    law, siblings, one, other = broken
    shown = "\n".join(f"  {each.value!r} of {each.region} at {each.at_ms}" for each in siblings)
    raise _Broken(f"{name}: {law}. Of\n{shown}\nit makes {one!r} and {other!r}")


class _Broken(EverwriteError):
    """A handler broke a law."""


def _search(
    handler: Handler, examples: list[bytes], count: int
) -> tuple[str, Sequence[Sibling], object, object] | None:
    """The smallest case found in which a law is broken."""
    try:
        from hypothesis import HealthCheck, Phase, find, settings
        from hypothesis import strategies as st
        from hypothesis.errors import NoSuchExample
    except ImportError:
        raise ConfigError("this command needs Hypothesis: install it with `pip install hypothesis`") from None
    from everwrite.server.services.conflicts.resolver_worker import Sibling

    values = st.sampled_from(examples) if examples else st.text(max_size=5).map(str.encode)

    def made(parts: list[tuple[bytes, int]]) -> list[Sibling]:
        # As of one moment in different regions, and of several moments.
        return [
            Sibling(value, f"region-{number}", "0", 1000 + at, number + 1, (1000 + at) << 16)
            for number, (value, at) in enumerate(parts)
        ]

    cases = st.lists(st.tuples(values, st.integers(0, 3)), min_size=2, max_size=4).map(made)
    limits = settings(
        max_examples=count,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        phases=(Phase.generate, Phase.shrink),
    )
    try:
        siblings = find(cases, lambda siblings: _broken(handler, siblings) is not None, settings=limits)
    except NoSuchExample:
        return None
    law, one, other = _broken(handler, siblings) or ("it is not deterministic", None, None)
    return law, siblings, one, other


def _broken(handler: Handler, siblings: list[Sibling]) -> tuple[str, object, object] | None:
    """The law that a handler breaks with these siblings, and what it makes of them one way and the other."""

    import msgspec

    def run(given: Sequence[Sibling]) -> object:
        try:
            return handler(given)
        except Exception as error:
            return f"{type(error).__name__}: {error}"

    whole = run(siblings)
    if not isinstance(whole, bytes):
        return "it must return bytes", whole, whole
    if (again := run(siblings)) != whole:
        return "it is not deterministic", whole, again
    if (turned := run(siblings[::-1])) != whole:
        return "it is not commutative: the order of siblings matters", whole, turned
    if (doubled := run([*siblings, siblings[0]])) != whole:
        return "it is not idempotent: a repeated sibling matters", whole, doubled
    # Somebody reads some of them, and writes what he got.
    some: Any = run(siblings[:-1]) if len(siblings) > 2 else siblings[0].value
    if isinstance(some, bytes):
        newest = max(siblings[:-1], key=lambda each: each.timestamp)
        grouped = run([msgspec.structs.replace(newest, value=some), siblings[-1]])
        if grouped != whole:
            return "it is not associative: the grouping of siblings matters", whole, grouped
    return None
