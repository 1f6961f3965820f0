"""LlamaIndex's vector store, with its default schema and metadata filters."""

import asyncio

from embedding import embed
from llama_index.core import MockEmbedding, QueryBundle, StorageContext, VectorStoreIndex
from llama_index.core.schema import NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters
from llama_index.vector_stores.redis import RedisVectorStore
from llama_index.vector_stores.redis.schema import RedisVectorStoreSchema
from scenario import URLS

DIMENSIONS = 1536
PRODUCTS = {"a": ("red running shoes", "to wear", 80), "b": ("red hat", "to wear", 20), "c": ("tea", "food", 5)}
QUESTION = QueryBundle("red hat", embedding=embed("red hat", DIMENSIONS))


def index_at(url):
    schema = RedisVectorStoreSchema()
    schema.add_fields([{"name": "kind", "type": "tag"}, {"name": "price", "type": "numeric"}])
    context = StorageContext.from_defaults(vector_store=RedisVectorStore(schema, redis_url=url))
    # The default transformation would load a tokenizer.
    return VectorStoreIndex([], storage_context=context, embed_model=MockEmbedding(DIMENSIONS), transformations=[list])


def retrieve(*conditions, joined="and"):
    each = [MetadataFilter(key=key, operator=operator, value=value) for key, operator, value in conditions]
    retriever = reader.as_retriever(similarity_top_k=3, filters=MetadataFilters(filters=each, condition=joined))
    return "".join(found.node_id for found in retriever.retrieve(QUESTION))


writer, reader = map(index_at, URLS[:2])
for name, (text, kind, price) in PRODUCTS.items():
    node = TextNode(id_=name, text=text, metadata={"kind": kind, "price": price}, embedding=embed(text, DIMENSIONS))
    node.relationships[NodeRelationship.SOURCE] = RelatedNodeInfo(node_id=f"file-{name}")
    writer.insert_nodes([node])
assert retrieve() == "bac"
assert retrieve(("kind", "==", "to wear"), ("price", ">", 20)) == "a"
assert retrieve(("kind", "!=", "to wear"), ("price", ">=", 80), joined="or") == "ac"
assert retrieve(("kind", "in", ["food", "toys"])) == "c"
assert retrieve(("text", "text_match", "runs")) == "a"
best = asyncio.run(reader.as_retriever().aretrieve(QUESTION))[0]
assert (best.text, best.metadata["price"], round(best.score, 3)) == ("red hat", 20, 1)
writer.delete_ref_doc("file-b")
assert retrieve() == "ac"
writer.vector_store.delete_index()
assert not reader.vector_store.index_exists()
