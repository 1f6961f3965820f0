// Adds JOBS empty BullMQ jobs, ten at a time, while a worker runs ten at a time. Exits when all have completed.
import { Queue, Worker } from "bullmq";

const CONCURRENCY = 10;
const connection = { url: process.env.REDIS_URL };
const jobs = Number(process.env.JOBS);

const queue = new Queue("bench", { connection, defaultJobOptions: { removeOnComplete: 1000 } });
const worker = new Worker("bench", async (job) => job.data.number, { connection, concurrency: CONCURRENCY });
const finished = new Promise((resolve, reject) => {
  let completed = 0;
  worker.on("completed", () => ++completed === jobs && resolve());
  worker.on("failed", (_, error) => reject(error));
  worker.on("error", reject);
});

let added = 0;
async function produce() {
  while (added < jobs) await queue.add("job", { number: added++ });
}

await Promise.all([finished, ...Array.from({ length: CONCURRENCY }, produce)]);
await Promise.all([worker.close(), queue.close()]);
