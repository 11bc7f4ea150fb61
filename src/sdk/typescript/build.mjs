// Builds dist/cjs for Node.js and dist/esm for bundlers. Each of them uses its build for both
// `import` and `require`, so that an application never has two copies of a class such as `Retry`.
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import ts from "typescript";

rmSync("dist", { recursive: true, force: true });
const { fileNames, options } = ts.getParsedCommandLineOfConfigFile("tsconfig.json", {}, ts.sys);
const host = ts.createCompilerHost(options);
const { diagnostics } = ts.createProgram(fileNames, options, host).emit();
if (diagnostics.length > 0) {
  console.error(ts.formatDiagnostics(diagnostics, host));
  process.exit(1);
}

function toCommonJs(name) {
  const compilerOptions = { target: options.target, module: ts.ModuleKind.CommonJS };
  const source = readFileSync(`dist/esm/${name}`, "utf8");
  return ts.transpileModule(source, { compilerOptions }).outputText;
}

// The watchdog thread starts from a string, which bundlers and test runners leave intact.
const thread = `const shared = {};
((exports) => {${toCommonJs("http.js")}})(shared);
((exports, require) => {${toCommonJs("thread.js")}})(
  {}, (name) => (name === "./http.js" ? shared : require(name)));`;
rmSync("dist/esm/thread.js");
writeFileSync("dist/esm/thread-source.js", `export const SOURCE = ${JSON.stringify(thread)};\n`);

for (const name of readdirSync("dist/esm")) writeFileSync(`dist/cjs/${name}`, toCommonJs(name));
writeFileSync("dist/cjs/package.json", '{ "type": "commonjs" }\n');
