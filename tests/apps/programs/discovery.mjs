// ioredis through Sentinel and as a cluster client. test_discovery.py describes what a client does.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, Redis } from "ioredis";

const urls = process.env.REDIS_URLS.split(" ").map((url) => new URL(url));
const nodes = urls.map((url) => ({ host: url.hostname, port: Number(url.port) }));
const password = urls[0].password;
const tls = { ca: readFileSync(process.argv[2]) };

function sentinel(connectionName, role) {
  return new Redis({
    sentinels: nodes, name: "mymaster", role, connectionName, failoverDetector: true,
    password, sentinelPassword: password, tls, sentinelTLS: tls, enableTLSForSentinelMode: true,
  });
}

async function work(name, client) {
  client.on("error", (error) => console.log(name, error.message));
  for (let round = 1, stop = false; !stop; await sleep(50)) {
    let value;
    try {
      await client.set(`${name}:${round}`, round);
      value = await client.get(`${name}:${round}`);
      await client.set(name, round);
      stop = await client.exists("stop");
    } catch (error) {
      console.log("FAILED", name, error.message);
      continue;
    }
    assert.equal(value, String(round++));
  }
  client.disconnect();
}

const replica = sentinel("ioredis-replica", "slave");
assert.equal((await replica.role())[0], "slave");
replica.disconnect();
await Promise.all([
  work("ioredis-sentinel", sentinel("ioredis-sentinel", "master")),
  work("ioredis-cluster", new Cluster(nodes, { redisOptions: { connectionName: "ioredis-cluster", password, tls } })),
]);
