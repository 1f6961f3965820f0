// node-redis with the recipe of the guide and shorter intervals. It prints each region that it comes to use,
// and the value of the key `written` that it first reads there.
import { setTimeout as sleep } from "node:timers/promises";
import { createMultiDbClient } from "redis";

const [home, other] = process.env.REDIS_URLS.split(" ");
const { client } = createMultiDbClient({
  databases: [
    { weight: 1, options: { url: home, name: "ew.failover" } },
    { weight: 0.5, options: { url: other, name: "ew.failover" } },
  ],
  initialAvailability: "ONE",
  autoFallbackInterval: 200,
  gracePeriod: 500,
  healthCheck: { interval: 1000, timeout: 900, numProbes: 1 },
});
client.on("error", (error) => console.log(`error: ${error.message}`));
await client.connect();

for (let last; ; await sleep(50)) {
  try {
    const [info, written] = await Promise.all([client.info("nodes"), client.get("written")]);
    const [, region] = info.match(/^region:(\S+)/m);
    if (region !== last) console.log(`USES ${(last = region)} ${written}`);
  } catch (error) {
    console.log(`failed: ${error.message}`);
  }
}
