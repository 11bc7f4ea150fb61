// A worker as a user would write it: `script.mjs hang|raise|wait QUEUE none|handler|server`. See `Driver.script`.
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout } from "node:timers/promises";
import { connect } from "tertulia";

const [action, queue, host] = process.argv.slice(2);
const server = createServer();
if (host !== "none") server.listen(0, "127.0.0.1");
for (const signal of host === "handler" ? ["SIGINT", "SIGTERM"] : []) {
  process.once(signal, () => {
    console.log("the host got the signal");
    server.close();
  });
}

async function handle() {
  console.log("handling");
  if (action === "raise") throw new Error("out of coffee");
  while (!existsSync(`${queue}.finish`)) await setTimeout(50);
}

const client = await connect();
await client.consume(queue, handle, action === "hang" ? { maxProcessing: 1, grace: 1 } : { prefetch: 1, grace: 3600 });
// An application cleans up after `consume`, which takes time.
await setTimeout(100);
console.log("consume returned");
