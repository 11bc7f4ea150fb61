import { userInfo } from "node:os";
import pg from "pg";

// If the URL names no user, libpq asks the operating system, but pg only reads $USER.
try {
  pg.defaults.user ||= userInfo().username;
} catch {
  // A container's user may have no name. The URL or PGUSER must then provide one.
}

const pool = new pg.Pool({
  connectionString: process.env.DATABASE_URL,
  allowExitOnIdle: true,
  // A relay that freezes loses its lock. This must exceed the client's timeout.
  idle_in_transaction_session_timeout: 60_000,
});

/** Runs `work(db)` in a transaction, and returns its result. */
export async function transaction(work) {
  const db = await pool.connect();
  try {
    await db.query("begin");
    const result = await work(db);
    await db.query("commit");
    db.release();
    return result;
  } catch (error) {
    db.release(true); // Closing the connection rolls the transaction back.
    throw error;
  }
}
