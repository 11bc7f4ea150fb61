/** Rejects unknown options, which JavaScript would otherwise ignore. */

/** What other queue libraries call our options. */
const SYNONYMS = new Map(
  Object.entries({
    jobid: "dedupId",
    idempotencykey: "dedupId",
    deduplicationid: "dedupId",
    attempts: "maxFailures",
    headers: "attributes",
    signal: "stop",
    url: "endpoints",
  }),
);
const TYPO_DISTANCE_MAX = 2;

/** Throws a `TypeError` unless `options` is an object that has only these properties. */
export function checkOptions<T extends object>(
  call: string,
  options: T,
  names: readonly (keyof T & string)[],
): void {
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new TypeError(`${call} takes an object with the options ${names.join(", ")}`);
  }
  for (const key of Object.keys(options)) {
    if (names.some((name) => name === key)) continue;
    const name = suggest(key, names);
    const remedy = name ? `did you mean "${name}"?` : `the options are ${names.join(", ")}`;
    throw new TypeError(`${call} has no option "${key}"; ${remedy}`);
  }
}

function suggest(key: string, names: readonly string[]): string | undefined {
  const given = key.toLowerCase().replace(/[_-]/g, "");
  const tests = [
    (name: string) => name === given || name === SYNONYMS.get(given)?.toLowerCase(),
    (name: string) => given.startsWith(name) || name.startsWith(given),
    (name: string) => isWithinEdits(given, name, TYPO_DISTANCE_MAX),
  ];
  return tests.flatMap((test) => names.filter((name) => test(name.toLowerCase())))[0];
}

function isWithinEdits(a: string, b: string, edits: number): boolean {
  if (edits < 0 || !a || !b) return a.length + b.length <= edits;
  if (a[0] === b[0]) return isWithinEdits(a.slice(1), b.slice(1), edits);
  return (
    isWithinEdits(a.slice(1), b.slice(1), edits - 1) ||
    isWithinEdits(a.slice(1), b, edits - 1) ||
    isWithinEdits(a, b.slice(1), edits - 1)
  );
}

export function toSnakeCase(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

export function toCamelCase(name: string): string {
  return name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
}
