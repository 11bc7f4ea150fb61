// Processes the courses of each table in order, retries one of them, and stops when all are served.
import { connect, Retry } from "tertulia";

const client = await connect();
await client.ensureQueue("courses", { ordering: "group" });
const courses = ["soup", "fish", "flan"];
await Promise.all(
  courses.map((course) => client.send("courses", course, { group: "table-4", idempotent: true })),
);

const done = new AbortController();
await client.consume(
  "courses",
  (message) => {
    if (message.text() === "fish" && message.failureCount === 0) throw new Retry(1);
    console.log(`${message.group}: ${message.text()}`);
    if (message.text() === courses.at(-1)) done.abort();
  },
  { concurrency: 4, stop: done.signal },
);
await client.close();
