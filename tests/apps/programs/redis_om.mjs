// Redis OM for Node.js on hashes and JSON, written at one node and searched at another.
import assert from "node:assert/strict";
import { Client, EntityId, Repository, Schema } from "redis-om";

// Client uses the version of node-redis that Redis OM depends on.
const clients = await Promise.all(process.env.REDIS_URLS.split(" ").map((url) => new Client().open(url)));
const fields = {
  artist: { type: "string" },
  title: { type: "text" },
  year: { type: "number", sortable: true },
  genres: { type: "string[]" },
  sold: { type: "boolean" },
  added: { type: "date" },
  studio: { type: "point" },
};
const [paris, berlin] = [{ longitude: 2.35, latitude: 48.85 }, { longitude: 13.4, latitude: 52.52 }];
const albums = {
  a: { artist: "Ann & Co.", title: "Running Dogs", year: 1990, genres: ["hip-hop", "jazz"], sold: true, studio: paris },
  b: { artist: "Bob", title: "A dog runs", year: 2000, genres: ["jazz"], sold: false, studio: paris },
  c: { artist: "Bob", title: "Green Tea", year: 2010, genres: ["folk"], sold: false, studio: berlin },
};

async function finds(search, expected) {
  const found = await search.sortAscending("year").return.all({ pageSize: 2 });
  assert.equal(found.map((each) => each[EntityId]).join(""), expected, search.query);
}

for (const dataStructure of ["HASH", "JSON"]) {
  const schema = new Schema(dataStructure, fields, { dataStructure });
  const [writer, reader] = clients.map((client) => new Repository(schema, client));
  const where = (field) => reader.search().where(field);
  await writer.createIndex();
  await reader.createIndex();
  for (const [id, album] of Object.entries(albums)) await writer.save(id, { ...album, added: new Date(`${album.year}`) });
  await finds(reader.search(), "abc");
  await finds(where("artist").eq("Ann & Co."), "a");
  await finds(where("artist").not.eq("Bob").or("year").gt(2000), "ac");
  await finds(where("year").between(1990, 2000).and("sold").false(), "b");
  await finds(where("genres").containOneOf("hip-hop", "folk"), "ac");
  await finds(where("title").match("dog run"), "ab");
  await finds(where("title").match("gre*"), "c");
  await finds(where("title").matchExact("running dogs"), "a");
  await finds(where("title").match("grean", { fuzzyMatching: true }), "c");
  await finds(where("added").after(new Date("1995")), "bc");
  await finds(where("studio").inRadius((circle) => circle.origin(paris).radius(5).kilometers), "ab");
  assert.deepEqual((await reader.search().return.min("year")).genres, albums.a.genres);
  await writer.remove("b");
  assert.deepEqual(await where("artist").eq("Bob").return.allIds(), ["c"]);
  assert.equal(await reader.search().return.count(), 2);
  await writer.dropIndex();
  await assert.rejects(reader.search().return.count(), /no such index/i);
}
await Promise.all(clients.map((client) => client.close()));
