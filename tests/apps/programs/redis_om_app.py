"""Redis OM for Python: hash and JSON models. It connects to `REDIS_OM_URL`."""

from array import array

from embedding import DIMENSIONS, embed
from redis_om import Coordinates, EmbeddedJsonModel, Field, GeoFilter, HashModel, JsonModel, KNNExpression, Migrator
from redis_om import VectorFieldOptions as Vector

VECTOR = Vector.flat(type=Vector.TYPE.FLOAT32, dimension=DIMENSIONS, distance_metric=Vector.DISTANCE_METRIC.COSINE)
PEOPLE = [
    {"pk": "a", "email": "ann@a.example", "age": 20, "bio": "runs marathons", "home": (48.85, 2.35)},
    {"pk": "b", "email": "bob-b@b.example", "age": 30, "bio": "likes running shoes", "home": (48.86, 2.36)},
    {"pk": "c", "email": "cy@a.example", "age": 40, "bio": "drinks tea", "home": (52.52, 13.4)},
]


class Customer(HashModel, index=True):
    email: str = Field(index=True)
    age: int = Field(index=True, sortable=True)
    bio: str = Field(index=True, full_text_search=True)
    home: Coordinates = Field(index=True)


class Address(EmbeddedJsonModel, index=True):
    city: str = Field(index=True)


class Member(JsonModel, index=True):
    email: str = Field(index=True)
    age: int = Field(index=True, sortable=True)
    bio: str = Field(index=True, full_text_search=True)
    home: Coordinates = Field(index=True)
    active: bool = Field(index=True)
    skills: list[str] = Field(index=True)
    address: Address
    vector: list[float] = Field(index=True, vector_options=VECTOR)
    distance: float | None = Field(None, index=False)


def found(model, *conditions):
    return "".join(each.pk for each in model.find(*conditions).sort_by("age").all())


Migrator().run()
for person, city in zip(PEOPLE, ("Le Marais", "Le Marais", "Berlin"), strict=True):
    Customer(**person).save()
    bio = person["bio"]
    Member(**person, active=city == "Berlin", skills=bio.split(), address=Address(city=city), vector=embed(bio)).save()
Migrator().run()

assert found(Member, Member.address.city == "Le Marais") == "ab"
assert found(Member, Member.skills << ["tea", "shoes"]) == "bc"
assert found(Member, Member.active == True) == "c"  # noqa: E712
nearest = KNNExpression(1, Member.vector, Member.distance, array("f", embed("drinks tea")).tobytes())
assert [(each.pk, round(each.distance, 3)) for each in Member.find(knn=nearest).all()] == [("c", 0)]
for model in (Customer, Member):
    assert found(model) == "abc"
    assert found(model, model.email == "bob-b@b.example") == "b"
    assert found(model, model.email != "ann@a.example", model.age != 30) == "c"
    assert found(model, model.email >> ["ann@a.example", "cy@a.example"]) == "b"
    assert found(model, model.email.startswith("an") | model.email.endswith("b.example")) == "ab"
    assert found(model, model.email.contains("@a")) == "ac"
    assert found(model, ~(model.age < 30) & (model.bio % "run")) == "b"
    assert found(model, model.home == GeoFilter(longitude=2.35, latitude=48.85, radius=5, unit="km")) == "ab"
    assert [each.pk for each in model.find().sort_by("-age").page(1, 2)] == ["b", "a"]
    assert model.find(model.age == 40).values("email").all() == [{"email": "cy@a.example"}]
    model.find(model.age == 20).update(age=50)
    assert found(model) == "bca"
    model.find(model.age >= 40).delete()
    assert (model.find().count(), list(model.all_pks())) == (1, ["b"])
