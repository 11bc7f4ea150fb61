/** The code of `thread.ts` as one script, which `build.mjs` generates. */
export const SOURCE: string;
