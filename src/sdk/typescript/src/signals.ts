/** Shares one listener per process signal among all consumers. */

const SIGNALS = ["SIGINT", "SIGTERM"] as const;
const callbacks = new Set<() => void>();

function notify(): void {
  for (const callback of callbacks) callback();
}

/** Calls `callback` on SIGINT and SIGTERM, until the returned function is called. */
export function onShutdownSignal(callback: () => void): () => void {
  if (callbacks.size === 0) for (const signal of SIGNALS) process.on(signal, notify);
  callbacks.add(callback);
  return () => {
    callbacks.delete(callback);
    if (callbacks.size === 0) for (const signal of SIGNALS) process.off(signal, notify);
  };
}
