// Places an order: `node checkout.mjs CUSTOMER ITEM`.
import { transaction } from "./database.mjs";

async function placeOrder(db, customer, item) {
  const { rows } = await db.query(
    "insert into orders (customer, item) values ($1, $2) returning id",
    [customer, item],
  );

  const body = JSON.stringify({ order_id: Number(rows[0].id), item });
  await db.query("insert into outbox (group_id, body) values ($1, $2)", [customer, body]);
}

await transaction((db) => placeOrder(db, ...process.argv.slice(2)));
