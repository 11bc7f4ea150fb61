// Ships each order once, however often its message is delivered.
import { connect } from "tertulia";
import { transaction } from "./database.mjs";

async function ship(db, message) {
  const inserted = await db.query(
    "insert into inbox (dedup_id) values ($1) on conflict do nothing",
    [message.dedupId],
  );
  if (inserted.rowCount) {
    await db.query("insert into shipments (order_id) values ($1)", [message.json().order_id]);
  }
}

const client = await connect();
const handle = (message) => transaction((db) => ship(db, message));
await client.consume("orders", handle, { concurrency: 4, standalone: true });
