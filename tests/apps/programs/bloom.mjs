// The Bloom filter API of node-redis, in RESP2 and RESP3.
import assert from "node:assert/strict";
import { createClient } from "redis";

for (const RESP of [2, 3]) {
  const client = await createClient({ url: process.env.REDIS_URLS.split(" ")[0], RESP }).connect();
  const [seen, small] = [`seen${RESP}`, `small${RESP}`];
  assert.ok((await client.moduleList()).some((module) => module.name === "bf"));
  assert.equal(await client.bf.reserve(seen, 0.0001, 1000, { EXPANSION: 4 }), "OK");
  await assert.rejects(client.bf.reserve(seen, 0.01, 10), /item exists/);
  assert.deepEqual([await client.bf.add(seen, "a"), await client.bf.add(seen, "a")], [true, false]);
  assert.deepEqual(await client.bf.mAdd(seen, ["a", "b"]), [false, true]);
  assert.deepEqual([await client.bf.exists(seen, "b"), await client.bf.exists(seen, "c")], [true, false]);
  assert.deepEqual(await client.bf.mExists(seen, ["a", "c"]), [true, false]);
  assert.equal(await client.bf.card(seen), 2);
  const info = await client.bf.info(seen);
  assert.deepEqual([info.Capacity, info["Number of items inserted"], info["Expansion rate"]], [1000, 2, 4]);
  const options = { CAPACITY: 2, ERROR: 0.0001, NONSCALING: true };
  assert.deepEqual(await client.bf.insert(small, ["a", "b"], options), [true, true]);
  await assert.rejects(client.bf.add(small, "c"), /full/);
  assert.deepEqual(await client.multi().bf.add(seen, "d").bf.exists(seen, "d").exec(), [true, true]);
  await client.close();
}
