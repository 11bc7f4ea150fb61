// Sends the orders 0 to N-1. It is safe to run again after a crash, because each order has a deduplication id.
import { connect } from "tertulia";

const count = Number(process.argv[2]);
const client = await connect();
let next = 0;

async function sendOrders() {
  while (next < count) {
    const id = next++;
    const card = id % 50 === 7 ? "stolen" : id % 20 === 3 ? "flaky" : "good";
    await client.send("orders", { id, card, cents: 100 + id }, { dedupId: `order-${id}` });
  }
}

// The client combines concurrent sends into batches.
await Promise.all(Array.from({ length: 100 }, sendOrders));
await client.close();
