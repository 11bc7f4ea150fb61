/** Touches a file while the event loop runs. The watchdog thread takes over during a block. */

import { appendFileSync, utimesSync } from "node:fs";
import { resolve } from "node:path";

const INTERVAL_MS = 5_000;

/** Returns the absolute path, because a handler may change the working directory. */
export function createLivenessFile(path: string | undefined): string | undefined {
  if (path === undefined) return undefined;

  try {
    const absolute = resolve(path);
    touch(absolute);
    return absolute;
  } catch (error) {
    const remedy = "livenessFile must be the path of a writable file, such as /tmp/alive";
    throw new TypeError(`${remedy}: ${(error as Error).message}`);
  }
}

/** Keeps the file fresh, until the returned function is called. */
export function showLiveness(path: string | undefined): () => void {
  const timer = path === undefined ? undefined : setInterval(refresh, INTERVAL_MS, path).unref();
  return () => clearInterval(timer);
}

function refresh(path: string): void {
  try {
    touch(path);
  } catch (error) {
    console.warn(`tertulia: cannot update livenessFile: ${(error as Error).message}`);
  }
}

/** Does not use the thread pool, which slow jobs may have filled. */
function touch(path: string): void {
  appendFileSync(path, "");
  utimesSync(path, new Date(), new Date());
}
