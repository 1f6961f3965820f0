// node-redis and ioredis with their default options count until a move, which must cost no command.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Redis } from "ioredis";
import { createClient } from "redis";

const url = process.env.REDIS_URLS;
const nodeOf = async (client) => (await client.info("nodes")).match(/^node:(\S+)/m)[1];

async function count(name, client) {
  client.on("error", (error) => assert.fail(`${name}: ${error.message}`));
  const first = await nodeOf(client);
  for (let expected = 1; (await nodeOf(client)) === first; expected++) {
    assert.equal(await client.incr(name), expected);
    await sleep(5);
  }
}

await Promise.all([count("node-redis", await createClient({ url }).connect()), count("ioredis", new Redis(url))]);
process.exit(0);
