// Starts `lab demo --stay` with the lab that the first argument names, and types into its terminal.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";

// Only ends a test that hangs.
const LIMIT_MS = 240000;
const terminal = spawn("script", ["-qec", `${process.argv[2]} demo --stay`, "/dev/null"], { env: { ...process.env, TERM: "dumb" } });
process.on("exit", () => terminal.kill());
let screen = "";
// The commands that the visitor has typed.
const typed = [];
terminal.stdout.setEncoding("utf8").on("data", (text) => (screen += text)).pipe(process.stdout);

// What the terminal shows up to the next prompt.
async function output() {
  const signal = AbortSignal.timeout(LIMIT_MS);
  while (!screen.endsWith("demo# ")) await once(terminal.stdout, "data", { signal });
  return screen.replaceAll("\r", "");
}

async function type(command, status = 0) {
  screen = "";
  typed.push(command);
  terminal.stdin.write(`${command}; echo "status $?"\n`);
  const lines = (await output()).split("\n");
  assert.equal(lines.at(-2), `status ${status}`, command);
  return lines.slice(1, -2).join("\n");
}

const isWell = () => type("until palisade status --check >/dev/null; do sleep 1; done");

// Plays the acts in their order, and ends the process.
async function play(acts, errors, shown) {
  for (const [name, act] of Object.entries(acts)) {
    try {
      await act();
      assert.deepEqual(errors, []);
    } catch (error) {
      console.error(`\nThe visitor ${name}: ${error.stack}\n${await shown()}`);
      process.exit(1);
    }
  }
  process.exit(0);
}

export { LIMIT_MS, isWell, output, play, terminal, type, typed };
