// BullMQ: `work` runs jobs; `produce` adds batches of them until the key "stop" exists, or else JOBS at once.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { Queue, QueueEvents, Worker } from "bullmq";
import Redis from "ioredis";

const { REDIS_URLS: url, QUEUE, JOBS, JOB_SECONDS, CLUSTER } = process.env;
const name = QUEUE ?? "jobs";
const connection = CLUSTER ? new Redis.Cluster([url]) : { url };
const client = new Redis(url).on("error", assert.ifError);

async function square({ data: { n } }) {
  if (JOB_SECONDS) await setTimeout(1000 * JOB_SECONDS);
  await client.hincrby(`runs${QUEUE ?? ""}`, n, 1);
  await client.sadd("workers", url);
  return n ** 2;
}

if (process.argv[2] === "work") {
  new Worker(name, square, { connection }).on("error", assert.ifError);
} else if (JOBS) {
  const queue = new Queue(name, { connection }).on("error", assert.ifError);
  for (let n = 0; n < JOBS; n++) await queue.add("square", { n });
  await Promise.all([queue.close(), client.quit()]);
} else {
  const queue = new Queue(name, { connection }).on("error", assert.ifError);
  const events = new QueueEvents(name, { connection, lastEventId: "0" }).on("error", assert.ifError);
  let produced = 0;
  while (!(await client.exists("stop"))) {
    const jobs = [];
    while (jobs.length < 10) jobs.push(await queue.add("square", { n: produced++ }));
    for (const job of jobs) assert.equal(await job.waitUntilFinished(events), job.data.n ** 2);
  }
  const counts = await queue.getJobCounts("completed", "failed", "active", "wait");
  assert.deepEqual(counts, { completed: produced, failed: 0, active: 0, wait: 0 });
  await client.set(`produced${QUEUE ?? ""}`, produced);
  await Promise.all([events.close(), queue.close(), client.quit()]);
  if (CLUSTER) await connection.quit();
}
