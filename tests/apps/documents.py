"""Libraries that need JSON and search: documents.py NAME URL LEADER_PID. Each case kills the leader at its `yield`."""

import operator
import os
import signal
import sys
from typing import Annotated, TypedDict

WORDS = ["tea", "coffee", "rain", "paris"]


def embed(text, **_):
    return [text.lower().count(word) + 0.01 for word in WORDS]


def langgraph_checkpointer(url):
    from langgraph.checkpoint.redis import RedisSaver
    from langgraph.graph import START, StateGraph
    from langgraph.types import Command, interrupt

    class State(TypedDict):
        log: Annotated[list, operator.add]

    builder = StateGraph(State)
    builder.add_sequence([("draft", lambda _: {"log": ["draft"]}), ("review", lambda _: {"log": [interrupt("ok?")]})])
    builder.add_edge(START, "draft")
    thread, other = ({"configurable": {"thread_id": name}} for name in ("user-1:a b", "user-2"))
    with RedisSaver.from_conn_string(url) as saver:
        saver.setup()
        for config in thread, other:
            assert builder.compile(checkpointer=saver).invoke({"log": ["start"]}, config)["log"] == ["start", "draft"]
    yield
    with RedisSaver.from_conn_string(url) as saver:
        saver.setup()
        graph = builder.compile(checkpointer=saver)
        assert graph.invoke(Command(resume="yes"), thread)["log"] == ["start", "draft", "yes"]
        assert [len(state.values["log"]) for state in graph.get_state_history(thread)] == [3, 2, 1, 0]
        assert len(list(saver.list(None, filter={"source": "input"}))) == 2
        saver.delete_thread("user-1:a b")
        assert list(saver.list(thread)) == [] and graph.get_state(other).next == ("review",)


def langgraph_store(url):
    from langgraph.store.redis import RedisStore

    index = {"dims": len(WORDS), "embed": lambda texts: [embed(text) for text in texts], "fields": ["text"]}
    ann = ("users", "ann-1")
    with RedisStore.from_conn_string(url, index=index) as store:
        store.setup()
        store.put(ann, "drink", {"text": "likes tea", "kind": "taste"})
        store.put(ann, "home-town", {"text": "lives in Paris", "kind": "fact"})
        store.put(("users", "ben"), "drink", {"text": "likes coffee", "kind": "taste"})
        yield
        assert store.get(ann, "drink").value["text"] == "likes tea"
        assert [item.key for item in store.search(ann, query="paris", limit=1)] == ["home-town"]
        assert len(store.search(("users",), filter={"kind": "taste"})) == 2
        assert sorted(store.list_namespaces()) == [ann, ("users", "ben")]
        store.put(ann, "drink", {"text": "likes rain"})
        store.delete(ann, "home-town")
        assert [item.value for item in store.search(ann)] == [{"text": "likes rain"}]


def redisvl_index(url):
    from redisvl.index import SearchIndex
    from redisvl.query import AggregateHybridQuery, CountQuery, FilterQuery, TextQuery, VectorQuery, VectorRangeQuery
    from redisvl.query.filter import Num, Tag, Text
    from redisvl.query.hybrid import HybridQuery
    from redisvl.redis.utils import array_to_buffer

    fields = [{"name": name, "type": kind} for name, kind in [("user", "tag"), ("note", "text"), ("age", "numeric")]]
    fields.append({"name": "vector", "type": "vector", "attrs": {"dims": len(WORDS), "algorithm": "hnsw"}})
    people = [("a-1", "drinks tea", 20), ("b 2", "drinking coffee", 40), ("c", "tea in the rain", 60)]
    for storage, encode in [("json", list), ("hash", lambda vector: array_to_buffer(vector, "float32"))]:
        schema = {"index": {"name": storage, "prefix": storage, "storage_type": storage}, "fields": fields}
        index = SearchIndex.from_dict(schema, redis_url=url)
        index.create(overwrite=True)
        index.load([{"user": u, "note": note, "age": age, "vector": encode(embed(note))} for u, note, age in people])
    yield
    for storage in "json", "hash":
        index, tea, shown = SearchIndex.from_existing(storage, redis_url=url), embed("tea"), {"return_fields": ["user"]}
        hybrid = HybridQuery("rain", "note", tea, "vector", stopwords=None, combination_method="LINEAR", **shown)
        for query, users in [
            (VectorQuery(tea, "vector", num_results=2, **shown), ["a-1", "c"]),
            (VectorQuery(tea, "vector", filter_expression=Num("age") > 20, **shown), ["c", "b 2"]),
            (VectorRangeQuery(tea, "vector", distance_threshold=0.1, **shown), ["a-1"]),
            (FilterQuery((Tag("user") == ["b 2", "c"]) & (Text("note") % "drink*"), **shown), ["b 2"]),
            (TextQuery("rain tea", "note", stopwords=None, **shown), ["c", "a-1"]),
            (hybrid, ["c", "a-1", "b 2"]),
            (AggregateHybridQuery("rain", "note", tea, "vector", stopwords=None, **shown), ["c", "a-1", "b 2"]),
        ]:
            assert [row["user"] for row in index.query(query)] == users, str(query)
        assert index.query(CountQuery(Tag("user") != "c")) == 2 and index.info()["num_docs"] == 3
        index.delete()
        assert not index.exists() and index.client.keys(f"{storage}:*") == []


def redisvl_cache(url):
    from redisvl.extensions.cache.llm import SemanticCache
    from redisvl.utils.vectorize import CustomVectorizer

    def connect():
        return SemanticCache("answers", ttl=900, vectorizer=CustomVectorizer(embed), redis_url=url)

    connect().store("Is there rain in Paris?", "Yes.", metadata={"source": "window"})
    yield
    cache = connect()
    [hit] = cache.check("Paris: rain?")
    assert (hit["response"], hit["metadata"]) == ("Yes.", {"source": "window"}) and cache.check("tea?") == []
    cache.clear()
    assert cache.check("Paris: rain?") == []


def redis_om(url):
    os.environ["REDIS_OM_URL"] = url
    from redis_om import EmbeddedJsonModel, Field, HashModel, JsonModel, Migrator

    class Address(EmbeddedJsonModel, index=True):
        city: str = Field(index=True)

    class Person(JsonModel, index=True):
        email: str = Field(index=True)
        age: int = Field(index=True, sortable=True)
        about: str = Field(index=True, full_text_search=True)
        skills: list[str] = Field(index=True)
        address: Address

    class Item(HashModel, index=True):
        name: str = Field(index=True)

    Migrator().run()
    for age, city, about in [(30, "New York", "brews tea"), (20, "Paris", "brewing coffee"), (40, "Paris", "reads")]:
        Person(email=f"{age}@example.com", age=age, about=about, skills=[about], address=Address(city=city)).save()
    kettle = Item(name="steel kettle").save()
    yield
    Migrator().run()
    for condition, ages in [
        (Person.email == "20@example.com", [20]),
        ((Person.address.city == "Paris") & (Person.age > 20), [40]),
        ((Person.address.city == "New York") | (Person.skills << "reads"), [40, 30]),
        (~(Person.age == 30), [40, 20]),
        (Person.about % "brew", [30, 20]),
    ]:
        assert [person.age for person in Person.find(condition).sort_by("-age").all()] == ages
    Person.find(Person.age == 20).first().update(age=21)
    assert Person.find(Person.age == 21).delete() == 1 and Person.find().count() == 2
    assert Item.find(Item.name == "steel kettle").all() == [kettle]


if __name__ == "__main__":
    for _ in globals()[sys.argv[1]](sys.argv[2]):
        os.kill(int(sys.argv[3]), signal.SIGKILL)
