// The browser, and what the acts of browser.mjs and work.mjs do with it. Times are never asserted. They are appended to .lab/page-figures.
import assert from "node:assert/strict";
import { execFile, execFileSync } from "node:child_process";
import fs from "node:fs";
import { createRequire } from "node:module";
import { promisify } from "node:util";

const repository = new URL("../..", import.meta.url).pathname;
const require = createRequire(`${repository}.lab/page/`);
const shell = (command) => execFileSync("sh", ["-c", command], { encoding: "utf8" }).trim();
const read = (path) => fs.readFileSync(path, "utf8").trim();
const figure = (text) => fs.appendFileSync(`${repository}.lab/page-figures`, `${text}\n`);
const serverPid = () => Number(read("/run/web.pid"));
const serverMemory = () => read(`/proc/${serverPid()}/status`).match(/VmHWM:\s*(\d+ kB)/)[1];
const agent = (path) => JSON.parse(shell(`curl -s --unix-socket /run/palisade/agent.sock 'http://agent${path}'`));

const browser = await require("playwright-core").chromium.launch({
  executablePath: shell("command -v chromium"),
  // Without the last one, each new connection first fails on the self-signed certificate, and its request begins again.
  args: ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--ignore-certificate-errors"],
});
const address = process.env.PALISADE_WEB_ADDRESS ?? read("/srv/address");
// Errors of the script, and violations of the content security policy.
const errors = [];

async function visitor(options = {}, link = address) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, timezoneId: "UTC", viewport: { width: 1280, height: 900 }, ...options });
  context.setDefaultTimeout(45000);
  const tab = await context.newPage();
  tab.on("pageerror", (error) => errors.push(error.message));
  tab.on("console", (message) => message.text().includes("Content Security Policy") && errors.push(message.text()));
  await tab.goto(link);
  return tab;
}

const shows = (tab, selector, text) => tab.locator(selector).filter({ hasText: text }).first().waitFor();

// Presses the tabulator key until this element has the focus.
async function tabTo(tab, selector) {
  const wanted = tab.locator(selector).first();
  await wanted.waitFor();
  for (let presses = 0; !(await wanted.evaluate((element) => element === document.activeElement)); presses++) {
    assert.ok(presses < 40, `the keyboard does not reach ${selector}`);
    await tab.keyboard.press("Tab");
  }
}

async function enter(tab, selector, text = "") {
  await tabTo(tab, selector);
  await tab.keyboard.type(text);
  await tab.keyboard.press("Enter");
}

async function logIn(tab, name) {
  await tab.fill("#token", read(`/srv/${name}`));
  await tab.keyboard.press("Enter");
  await tab.locator(".foot").waitFor();
  return tab;
}

const loggedIn = async (name, options, link) => logIn(await visitor(options, link), name);

function api(name, path, body, method = body ? "POST" : "GET") {
  const json = body ? `-H 'Content-Type: application/json' -d '${JSON.stringify(body)}'` : "";
  return JSON.parse(shell(`curl -sk -X ${method} -H "Authorization: Bearer $(cat /srv/${name})" ${json} ${address}v1/${path}`));
}

// Checks a page as a desktop shows it in light, and as a phone shows it in dark. With PALISADE_WRITE_EXAMPLES, it renews a picture of the
// manual. With PALISADE_PICTURES, it also takes the other two pairs, and puts a picture of each into that directory.
let inspected = 0;
async function inspect(tab, picture) {
  await tab.evaluate(require("axe-core").source);
  const folder = process.env.PALISADE_PICTURES;
  const others = folder ? [[390, 844, "light"], [1280, 900, "dark"]] : [];
  inspected++;
  assert.doesNotMatch(await tab.textContent("main"), /\((process|os error) \d+\)/);
  for (const [width, height, colorScheme, end] of [...others, [390, 844, "dark", "-phone"], [1280, 900, "light", ""]]) {
    await tab.setViewportSize({ width, height });
    await tab.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    if (folder) await tab.screenshot({ path: `${folder}/${String(inspected).padStart(2, "0")}-${width}-${colorScheme}.png`, fullPage: true });
    const found = await tab.evaluate(async () => (await axe.run()).violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`));
    assert.deepEqual(found, [], `${tab.url()} at ${width} pixels`);
    assert.equal(await tab.evaluate(() => document.documentElement.scrollWidth), width, `${tab.url()} scrolls sideways`);
    const path = `${repository}agent/manual/pictures/${picture}${end}.png`;
    if (process.env.PALISADE_WRITE_EXAMPLES && picture && fs.existsSync(path)) await tab.screenshot({ path });
  }
}

// Inspects the overview, and the pages of a host and a workload.
async function tour(tab, host, workload, ...more) {
  for (const path of [...more, `hosts/${host}`, `workloads/${workload}`, ""]) {
    await tab.goto(`${address}${path}`);
    await inspect(tab);
  }
}

const card = (host) => `.host:has(h3 a:text-is('${host}'))`;

// Chooses an order by the keyboard alone, from the first page up to the one that asks. Without a subject, it is about the cluster.
async function choose(tab, subject, words) {
  await enter(tab, "nav a:text('Overview')");
  if (subject) await enter(tab, `:is(th, h3) a:text-is('${subject}')`);
  await enter(tab, `.offers a:text-is('${words}')`);
  await shows(tab, "h1", /\?$/);
}

// Like `choose`, but from the list under a tab, in the row whose heading contains `subject`.
async function chooseInList(tab, list, subject, words) {
  await enter(tab, `nav a:text('${list}')`);
  await enter(tab, `tr:has(th:has-text('${subject}')) .offers a:text-is('${words}')`);
  await shows(tab, "h1", /\?$/);
}

// Gives the order that the page asks about, and waits for its result.
async function give(tab, reason, result = "done") {
  await enter(tab, "#reason", reason);
  await shows(tab, "#result [role=status]", /done|failed/);
  assert.match(await tab.textContent("#result"), new RegExp(`^${result}`));
}

async function isUnknown(tab, source) {
  const began = Date.now();
  await shows(tab, ".verdict.gone h1", "Unknown");
  figure(`${source}: unknown after ${Date.now() - began} ms more`);
  assert.match(await tab.title(), /^Unknown/);
  assert.match(await tab.textContent("h1"), /for \d+ s/);
  const states = await tab.locator(".host h3 small, td[data-l='If its host fails']").allTextContents();
  assert.ok(states.length >= 4);
  for (const state of states) assert.match(state, /^unknown was /);
}

// The median time of a whole answer, with a new TLS connection each time.
async function timed(tab, name, path) {
  const [cookie] = await tab.context().cookies();
  const ask = `curl -sk -o /dev/null -w '%{time_total} %{size_download}\\n' -b ${cookie.name}=${cookie.value} '${address}${path}'`;
  // The reports of a fleet go on meanwhile.
  const { stdout } = await promisify(execFile)("sh", ["-c", `for i in 1 2 3 4 5 6 7 8 9; do ${ask}; done | sort -n`]);
  const all = stdout.split("\n").map((line) => line.split(" "));
  figure(`${name}: ${Math.round(all[4][0] * 1000)} ms (slowest ${Math.round(all[8][0] * 1000)} ms), ${all[4][1]} bytes`);
}

// What the open tabs show, for the report of a failure.
async function shown() {
  const tabs = browser.contexts().map((context) => context.pages()[0]).filter(Boolean);
  return (await Promise.all(tabs.map((tab) => tab.innerText("body").catch(String)))).join("\n----\n");
}

export {
  shell, read, figure, serverPid, serverMemory, agent, address, errors, visitor, shown,
  shows, tabTo, enter, logIn, loggedIn, api, inspect, tour, card, choose, chooseInList, give, isUnknown, timed,
};
