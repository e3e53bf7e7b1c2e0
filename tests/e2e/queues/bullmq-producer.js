// Queues the jobs in the argument, which is a JSON array.

import { Queue } from "bullmq";

const queue = new Queue("jobs", { connection: { url: process.env.VALKEY_URL } });
for (const job of JSON.parse(process.argv[2])) await queue.add("job", job, { attempts: 3 });
await queue.close();
