"""`everwrite kafka-sink`: publish the change feed to Kafka."""

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from everwrite.server.tools.cmdline.support.login import current_login, login_options
from everwrite.server.tools.cmdline.support.logs import log_to_stderr
from everwrite.server.tools.cmdline.support.node_api import redis_node_option
from everwrite.server.tools.cmdline.support.options import output_option, stop_on_signal
from everwrite.server.tools.cmdline.support.progress import ProgressLine
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.client import Client

__all__ = ["kafka_sink"]


@click.command("kafka-sink")
@click.argument("topic")
@click.option("--brokers", metavar="HOST:PORT,...", help="Kafka's bootstrap servers.")
@click.option(
    "--kafka-config", type=click.Path(path_type=Path), metavar="FILE",
    help="File of librdkafka properties, such as those for TLS and SASL, as name=value lines.",
)  # fmt: skip
@click.option(
    "--from", "source", metavar="URL", default="redis://127.0.0.1:7379", show_default=True,
    help="Redis addresses of one or more nodes, and the database: redis[s]://HOST:PORT,HOST:PORT/0.",
)  # fmt: skip
@click.option("--prefix", default="", help="Publish only keys that begin with this.")
@click.option(
    "--snapshot", type=click.Choice(["never", "after_loss", "initial", "when_needed"]), default="initial",
    show_default=True, help="When to publish all keys. after_loss: if published changes were lost with a region. "
    "initial: also at the first start. when_needed: also if the checkpoint has expired.",
)  # fmt: skip
@click.option(
    "--format", "form", type=click.Choice(["delta", "table"]), default="delta", show_default=True,
    help="delta: only what changed, without a schema. table: whole keys with a schema, for Flink and Kafka Connect.",
)  # fmt: skip
@click.option("--omit-oversized", is_flag=True, help="Publish events that are too large for Kafka without content.")
@click.option("--follow/--no-follow", default=True, show_default=True, help="Wait for more changes, or exit.")
@redis_node_option("source")
@login_options
@output_option
def kafka_sink(
    topic: str,
    brokers: str | None,
    kafka_config: Path | None,
    source: str,
    prefix: str,
    snapshot: str,
    form: str,
    omit_oversized: bool,
    follow: bool,
    output: str,
) -> None:
    """Publish the change feed to a Kafka topic.

    It writes to TOPIC in Debezium's envelope until Ctrl-C or SIGTERM, and resumes from its checkpoint in
    TOPIC.checkpoints. Of several instances one is active, and the others stand by.
    """
    from everwrite.client.addresses import parse_target
    from everwrite.feed.cursor import snapshot_mode
    from everwrite.server.replication.replicator.network.kafka_client import kafka_settings
    from everwrite.server.tools.sink.coordination import Topics
    from everwrite.server.tools.sink.publisher import Options, Sink

    login = current_login()
    url = source if "://" in source else f"redis://{source}"
    target = parse_target([url], None, None)

    def connect() -> Client:
        from everwrite.client import Client

        user, password = login.credentials() or (None, None)
        tls = login.tls if login.implies_tls else None
        return Client(url, username=target.username or user, password=target.password or password, ssl=tls)

    options = Options(os.fsencode(prefix), target.database, snapshot_mode(snapshot), follow, omit_oversized, form)
    sink, progress = Sink(connect, Topics(kafka_settings(brokers, kafka_config), topic), options), ProgressLine()
    log_to_stderr()
    stop_on_signal(sink.stop)
    try:
        sink.run(lambda: progress.show(f"published {plural(sink.published, 'event')}"))
    finally:
        progress.clear()
    click.echo(
        json.dumps({"published": sink.published})
        if output == "json"
        else f"published {plural(sink.published, 'event')}"
    )
