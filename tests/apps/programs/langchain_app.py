"""langchain-redis: the vector store on hashes and JSON, both caches, and the chat history."""

from embedding import embed, embed_all
from langchain_core.embeddings import Embeddings
from langchain_core.outputs import Generation
from langchain_redis import RedisCache, RedisChatMessageHistory, RedisSemanticCache, RedisVectorStore
from redisvl.query.filter import Num, Tag
from scenario import URLS

TEXTS = SHOES, HAT, TEA = ["red running shoes", "red wool hat", "green tea"]
METADATA = [{"kind": "to wear", "price": 80}, {"kind": "to wear", "price": 20}, {"kind": "food", "price": 5}]
SCHEMA = [{"name": "kind", "type": "tag"}, {"name": "price", "type": "numeric"}]


class Words(Embeddings):
    embed_query = staticmethod(embed)
    embed_documents = staticmethod(embed_all)


def texts(documents):
    return [each.page_content for each in documents]


# The store filters by its index's name, as a phrase.
for storage, name in (("hash", "products"), ("json", "the-shop_v1.2")):
    options = {"index_name": name, "storage_type": storage, "metadata_schema": SCHEMA}
    writer, reader = (RedisVectorStore(Words(), redis_url=url, **options) for url in URLS[:2])
    writer.add_texts(TEXTS, METADATA, keys=["a", "b", "c"])
    assert texts(reader.similarity_search("red hat", k=2)) == [HAT, SHOES]
    assert texts(reader.similarity_search("hat", filter=(Tag("kind") == "to wear") & (Num("price") > 50))) == [SHOES]
    assert texts(reader.similarity_search("red hat", distance_threshold=0.3)) == [HAT]
    [(document, distance)] = reader.similarity_search_with_score(TEA, k=1)
    assert (document.metadata["kind"], round(distance, 3)) == ("food", 0)
    assert texts(reader.max_marginal_relevance_search("red hat", k=2, lambda_mult=0.1)) == [HAT, TEA]
    assert texts(reader.get_by_ids(["c"])) == [TEA]
    writer.delete(["b"])
    assert texts(reader.as_retriever().invoke("red hat")) == [SHOES, TEA]
existing = RedisVectorStore.from_existing_index("products", Words(), redis_url=URLS[1])
assert texts(existing.similarity_search("tea", k=1)) == [TEA]

for cache, prompt in ((RedisCache(URLS[0]), HAT), (RedisSemanticCache(Words(), URLS[0]), f"my {HAT}")):
    cache.update(HAT, "model", [Generation(text="warm")])
    assert [each.text for each in cache.lookup(prompt, "model")] == ["warm"]
    assert cache.lookup(TEA, "model") is None
    cache.clear()
    assert cache.lookup(prompt, "model") is None

# It cannot read FT.INFO in RESP3, from Redis either.
writer, reader = (RedisChatMessageHistory("user-1", f"{url}?protocol=2") for url in URLS[:2])
for text in TEXTS:
    writer.add_user_message(text)
assert [each.content for each in reader.messages] == TEXTS
assert [each["content"] for each in reader.search_messages("hats")] == [HAT]
writer.clear()
assert reader.messages == []
