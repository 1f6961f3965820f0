"""Celery: tasks, countdowns and chords."""

from celery import Celery, chord
from journal import DELAY_SECONDS, URL, note, parts_of, produce

app = Celery("celery_jobs", broker=URL, backend=URL)


@app.task(name="run")
def run(name):
    note("ran", name)
    return name


@app.task(name="join")
def join(results, name):
    assert results == parts_of(name)
    note("ran", name)


if __name__ == "__main__":
    produce(
        plain=run.delay,
        delayed=lambda name: run.apply_async([name], countdown=DELAY_SECONDS),
        flow=lambda name: chord(map(run.s, parts_of(name)))(join.s(name)),
    )
