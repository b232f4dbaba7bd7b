// The page in a real browser. Each request on /run/browser.sock plays one act, so that a scenario can let hosts die in between.
// Times are never asserted. They are appended to .lab/page/figures.txt.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import { createRequire } from "node:module";
import net from "node:net";

const repository = new URL("../..", import.meta.url).pathname;
const require = createRequire(`${repository}.lab/page/`);
const shell = (command) => execFileSync("sh", ["-c", command], { encoding: "utf8" }).trim();
const read = (path) => fs.readFileSync(path, "utf8").trim();
const figure = (text) => fs.appendFileSync(`${repository}.lab/page/figures.txt`, `${text}\n`);
const serverPid = () => Number(read("/run/web.pid"));
const serverMemory = () => read(`/proc/${serverPid()}/status`).match(/VmHWM:\s*(\d+ kB)/)[1];
const agent = (path) => JSON.parse(shell(`curl -s --unix-socket /run/palisade/agent.sock 'http://agent${path}'`));

const browser = await require("playwright-core").chromium.launch({
  executablePath: shell("command -v chromium"),
  args: ["--disable-gpu", "--disable-quic", "--disable-background-networking"],
});
const address = read("/srv/address");
// Errors of the script, and violations of the content security policy.
const errors = [];
let page;
let withoutScript;

async function visitor(options = {}) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1280, height: 900 }, ...options });
  context.setDefaultTimeout(45000);
  const tab = await context.newPage();
  tab.on("pageerror", (error) => errors.push(error.message));
  tab.on("console", (message) => message.text().includes("Content Security Policy") && errors.push(message.text()));
  await tab.goto(address);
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

async function loggedIn(name, options) {
  const tab = await visitor(options);
  await tab.fill("#token", read(`/srv/${name}`));
  await tab.keyboard.press("Enter");
  await shows(tab, ".foot", name);
  return tab;
}

// Checks a page as a desktop shows it in light, and as a phone shows it in dark. With PALISADE_WRITE_EXAMPLES, it renews a picture of the
// manual.
async function inspect(tab, picture) {
  await tab.evaluate(require("axe-core").source);
  for (const [width, height, colorScheme, end] of [[390, 844, "dark", "-phone"], [1280, 900, "light", ""]]) {
    await tab.setViewportSize({ width, height });
    await tab.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    const found = await tab.evaluate(async () => (await axe.run()).violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`));
    assert.deepEqual(found, [], `${tab.url()} at ${width} pixels`);
    assert.equal(await tab.evaluate(() => document.documentElement.scrollWidth), width, `${tab.url()} scrolls sideways`);
    const path = `${repository}agent/web/pictures/${picture}${end}.png`;
    if (process.env.PALISADE_WRITE_EXAMPLES && picture && fs.existsSync(path)) await tab.screenshot({ path });
  }
}

// Chooses an order by the keyboard alone, up to the page that asks.
async function choose(tab, words) {
  await enter(tab, "nav a:text('Orders')");
  await tabTo(tab, "select");
  await tab.keyboard.type(words);
  await enter(tab, "button:text('Continue')");
  await shows(tab, "h1", words);
}

async function isUnknown(tab, source) {
  const began = Date.now();
  await shows(tab, ".verdict.gone h1", "Unknown");
  figure(`${source}: unknown after ${Date.now() - began} ms more`);
  assert.match(await tab.title(), /^Unknown/);
  assert.match(await tab.textContent("h1"), /for \d+ s/);
  for (const state of await tab.locator("td[data-l=State]").allTextContents()) assert.match(state, /^unknown was /);
}

// The median time of a whole answer, with a new TLS connection each time.
async function timed(name, path) {
  const [cookie] = await page.context().cookies();
  const ask = `curl -sk -o /dev/null -w '%{time_total} %{size_download}\\n' -b ${cookie.name}=${cookie.value} '${address}${path}'`;
  const all = shell(`for i in 1 2 3 4 5 6 7 8 9; do ${ask}; done | sort -n`).split("\n").map((line) => line.split(" "));
  figure(`${name}: ${Math.round(all[4][0] * 1000)} ms (slowest ${Math.round(all[8][0] * 1000)} ms), ${all[4][1]} bytes`);
}

// MQTT 3.1.1, sections 2.2.3, 3.1 and 3.3: enough to publish many messages over one connection.
function packet(type, topic, rest) {
  const body = Buffer.concat([Buffer.from([0, topic.length]), Buffer.from(topic), Buffer.from(rest)]);
  const length = [];
  for (let left = body.length; left > 0; left >>= 7) length.push((left & 127) | (left > 127 ? 128 : 0));
  return Buffer.concat([Buffer.from([type, ...length]), body]);
}

const acts = {
  async "logs-in"() {
    page = await visitor();
    assert.doesNotMatch(await page.content(), /\blab\b/, "a stranger learns the name of the cluster");
    await enter(page, "#token", "guess");
    await shows(page, "[role=alert]", "not known");
    await inspect(page);
    await enter(page, "#token", read("/srv/anna").toUpperCase());
    // The hosts of the lab may have alarms, such as about their clock.
    await shows(page, ".verdict", /^(All is well|\d+ alarm|Alarms in 1 of 1)/);
  },

  async "watches"() {
    await inspect(page);
    await timed("one cluster", "");
    withoutScript = await loggedIn("viewer", { javaScriptEnabled: false });
    await page.evaluate(() => {
      window.shown = {};
      const note = () => {
        document.querySelectorAll(".steps li > :last-child").forEach(({ textContent }) => (shown[textContent] ??= Date.now()));
        window.showedTheFence ||= document.querySelector(".verdict .steps .now")?.textContent.includes("a fences c");
      };
      new MutationObserver(note).observe(document.body, { subtree: true, childList: true, characterData: true });
    });
  },

  async "sees-db-down"() {
    await shows(page, ".verdict.down", "palisade confirm c");
    assert.ok(await page.evaluate(() => window.showedTheFence), "the verdict never had the steps of the running fence");
    await withoutScript.reload();
    for (const tab of [page, withoutScript]) {
      assert.equal(await tab.title(), "DOWN: db · lab");
      assert.match(await tab.textContent(".verdict"), /^db is down for \d+ s.*Why.*c is lost.*You can/s);
      assert.match(await tab.textContent(".steps"), /last contact.*decides to fence c/s);
      assert.match(await tab.textContent("table[aria-label=Workloads]"), /down perhaps still on c/);
    }
  },

  async "inspects-the-incident"() {
    await inspect(page, "incident");
  },

  async "sees-db-back"() {
    await shows(page, "table[aria-label=Workloads]", "running on b");
    await shows(page, ".steps", /db .*running/);
    const shown = await page.evaluate(() => window.shown);
    assert.ok(shown, "the page was loaded again");
    const { incidents } = JSON.parse(shell(`curl -sk -H "Authorization: Bearer $(cat /srv/viewer)" ${address}v1/incidents`));
    const delays = incidents.at(-1).steps.filter(({ n, at_ms }) => n && at_ms >= 0).flatMap(({ by, n, text }) => {
      const delay = shown[text.replaceAll("`", "")] - Date.parse(agent(`/v1/records?at=${by}&from=${n}`).entries[0].time);
      // A step that repeats an earlier one was shown before its record.
      return delay > 0 ? [delay] : [];
    });
    assert.ok(delays.length >= 5, `too few steps were shown: ${Object.keys(shown)}`);
    figure(`from a record to the page, ms: ${delays.join(" ")}`);
    await enter(page, "section:has(h2:text('Last incident')) a");
    await shows(page, ".fall", /Lost.*Noticed.*Proven dead.*Workloads back on b.*Clients back at 10\.77/);
    await inspect(page);
    await enter(page, "nav a:text('Incidents')");
    await shows(page, "h1", /^Incidents$/);
    await inspect(page);
  },

  async "acknowledges"() {
    const tab = await loggedIn("anna");
    await shows(tab, "section:has(h2:text('Notifications'))", /Incident 1 to pager.*<i>paged<\/i>/);
    await enter(tab, "a:text('Acknowledge')");
    await enter(tab, "#reason", "on my way");
    await shows(tab, "[role=status]", "accepted");
    assert.match(shell("palisade notify list"), /acknowledged by anna \(web\)/);
    await tab.context().close();
  },

  async "undoes-a-plan"() {
    await enter(page, "nav a:text('Plans')");
    await shows(page, "table", "power-down");
    await inspect(page);
    await enter(page, "a:text-is('tidy')");
    await shows(page, "h1", "Plan tidy");
    shell("palisade plan run tidy --reason test --yes --no-wait");
    await shows(page, ".steps .now", "Is <b>all</b> tidy?");
    assert.ok(fs.existsSync("/srv/tidy"));
    await page.locator("a:text('Undo the plan')").waitFor();
    await inspect(page);
    await enter(page, "a:text('Undo the plan')");
    await enter(page, "#reason", "no");
    await shows(page, "[role=status]", "accepted");
    await page.goto(`${address}plans/tidy`);
    await shows(page, "[role=status]", "undone");
    assert.ok(!fs.existsSync("/srv/tidy"));
  },

  async "answers-late"() {
    shell("palisade plan run drop --reason test --yes --no-wait");
    await page.goto(`${address}plans/drop`);
    await enter(page, "a:text-is('Yes')");
    await shows(page, "p", "The plan asks: Are the users out?");
    // Another operator is quicker, and the next step fails.
    shell("! palisade plan answer drop yes 2>/dev/null");
    await enter(page, "#reason", "they are out");
    await shows(page, "[role=status]", "rejected");
    await shows(page, "p", "the plan does not wait at question 1.1.0");
    const order = `-H 'Content-Type: application/json' -d '{"order": "plan-next", "about": "drop", "reason": "yes"}'`;
    assert.match(shell(`curl -sk -H "Authorization: Bearer $(cat /srv/anna)" ${order} ${address}v1/orders`), /would skip a step that has failed/);
    assert.ok(!fs.existsSync("/srv/dropped"));
    await page.goto(`${address}plans/drop`);
    await enter(page, "a:text('Skip the step')");
    await shows(page, "p", "This skips step 2 of 3");
    await enter(page, "#reason", "no dump is needed");
    await shows(page, "[role=status]", "accepted");
    await page.goto(`${address}plans/drop`);
    await shows(page, "[role=status]", "done");
    assert.ok(fs.existsSync("/srv/dropped"));
  },

  async "restores-to-a-time"() {
    const plan = () => page.goto(`${address}plans/restore-db`);
    const confirm = async (words) => {
      await shows(page, "h1", words);
      await enter(page, "#reason", "a DELETE");
      await shows(page, "[role=status]", "accepted");
      await plan();
    };
    await plan();
    await enter(page, "a:text('Run the plan')");
    await enter(page, "#at", "<b>noon</b>");
    await shows(page, "[role=alert]", "<b>noon</b> is not a valid time");
    await inspect(page);
    await page.getByLabel("Time").clear();
    await enter(page, "#at", "2023-01-01 12:00 UTC");
    await confirm("Run plan restore-db with the data of 2023-01-01T12:00:00Z");
    // No backup is so old.
    await enter(page, "a:text('Choose another time')");
    await enter(page, "#at", "2024-01-01 14:00+01");
    await confirm("with the data of 2024-01-01T13:00:00Z");
    await shows(page, ".steps .now", "the data that you expect");
    await shows(page, ".steps", /anna .* has chosen the data of 2024-01-01T13:00:00Z/);
    assert.equal(read("/srv/db/from"), "monday");
    const api = (path, body) => {
      const post = body ? `-H 'Content-Type: application/json' -d '${JSON.stringify({ about: "restore-db", reason: "test", ...body })}'` : "";
      return JSON.parse(shell(`curl -sk -H "Authorization: Bearer $(cat /srv/anna)" ${post} ${address}v1/${path}`));
    };
    assert.equal(api("plans/restore-db").last_run.restores, "2024-01-01T13:00:00Z");
    assert.equal(api("orders", { order: "plan-stop" }).state, "accepted");
    assert.match(api("orders", { order: "plan-run", at: "yes" }).detail, /not a valid time/);
    assert.equal(api("orders", { order: "plan-run" }).state, "accepted");
    await page.locator("a:text('Choose the time')").waitFor();
    assert.match(api("orders", { order: "plan-next" }).detail, /names no time/);
    await enter(page, "a:text('Choose the time')");
    await shows(page, "h1", "To which time");
    assert.equal(api("orders", { order: "plan-stop" }).state, "accepted");
  },

  async "drills"() {
    fs.writeFileSync("/srv/carl", shell("palisade web token carl --role drill"));
    const tab = await loggedIn("carl");
    await enter(tab, "nav a:text('Orders')");
    await shows(tab, "select", "drill");
    assert.doesNotMatch(await tab.textContent("select"), /fence|disarm|plan/);
    await choose(tab, "drill the crash of workload db");
    await enter(tab, "#reason", "audit");
    await shows(tab, "[role=status]", "accepted");
    await enter(tab, "nav a:text('Drills')");
    await enter(tab, "a:text('Drill 1')");
    await shows(tab, "[role=status]", "passed");
    await inspect(tab, "drill");
    const status = shell(`curl -sk -H "Authorization: Bearer $(cat /srv/viewer)" ${address}v1/status`);
    assert.match(status, /"last_drill":\{"number":1,/);
    await tab.context().close();
  },

  async "stops-db"() {
    await choose(page, "stop db");
    await inspect(page);
    await enter(page, "#reason", "<b>new disk</b>");
    await shows(page, "[role=status]", "accepted");
    await shows(page, "dd", "<b>new disk</b>");
    await shows(page, "table", "db is stopped");
    await inspect(page);
    await enter(withoutScript, "nav a:text('Orders')");
    await shows(withoutScript, "main", "You can give no orders");
  },

  async "disarms-with-two"() {
    await choose(page, "disarm");
    await enter(page, "#reason", "new switch");
    await shows(page, "[role=status]", "waits for a second operator");
    assert.equal(await page.locator("main button").count(), 0, "the first operator can approve");
    assert.equal(agent("/v1/status").disarmed_ms, null);
    const bert = await loggedIn("bert", { javaScriptEnabled: false });
    await bert.goto(page.url());
    await enter(bert, "button:text('Approve')");
    await shows(page, "[role=status]", "accepted");
    await bert.context().close();
    await withoutScript.context().close();
  },

  async "loses-the-server"() {
    await enter(page, "nav a:text('Now')");
    await shows(page, ".verdict.alarm", "alarm");
    await inspect(page);
    figure(`memory for one cluster: ${serverMemory()}`);
    process.kill(serverPid(), "SIGSTOP");
    await isUnknown(page, "the server is silent").finally(() => process.kill(serverPid(), "SIGCONT"));
    await shows(page, ".verdict.alarm", "alarm");
    assert.doesNotMatch(await page.textContent("table[aria-label=Workloads]"), /unknown was/);
  },

  async "loses-the-agent"() {
    await isUnknown(page, "the agent has stopped");
    await shows(page, ".verdict", "no agent runs");
    await inspect(page);
  },

  async "is-logged-out"() {
    await shows(page, "h1", "Log in");
  },

  // Each of the other clusters has three hosts, whose reports are those of this cluster with another name, and without its alarms.
  async "sees-a-thousand"() {
    const reports = ["a", "b", "c"].map((host) => ({ ...agent(`/v1/status?at=${host}`), ills: [], alarm_codes: [] }));
    reports.flatMap(({ hosts }) => hosts).forEach((host) => (host.health = "healthy"));
    const broker = net.connect(1883, read("/etc/palisade/web/web.toml").match(/mqtt:\/\/([\d.]+)/)[1]);
    await once(broker, "connect");
    broker.resume().write(packet(0x10, "MQTT", [4, 2, 0, 0, 0, 0]));
    const publish = (at) => {
      const [cluster, report] = [`site-${String(Math.floor(at / 3)).padStart(3, "0")}`, reports[at % 3]];
      const alarms = ["site-017", "site-640"].includes(cluster) ? ["fence device bmc-b does not work: no answer"] : [];
      const message = { ...report, cluster, alarms, agent: "running", time_ms: Date.now() };
      broker.write(packet(0x30, `palisade/${cluster}/host/${report.host}/state`, JSON.stringify(message)));
    };
    // 300 messages a second, because each of the hosts reports every 10 s.
    let sent = 0;
    const load = setInterval(() => Array.from({ length: 30 }, () => publish(sent++ % (999 * 3))), 100);
    try {
      await shows(page, ".verdict", /Alarms in (2 of 1000 clusters2 with alarms, 998|3 of 1000 clusters3 with alarms, 997) well/);
      await inspect(page, "fleet");
      await timed("1,000 clusters", "");
      await timed("a filter of 1,000 clusters", "?name=site-64");
      figure(`memory for 1,000 clusters: ${serverMemory()}`);
    } finally {
      clearInterval(load);
      broker.end();
    }
    await tabTo(page, "#name");
    await page.keyboard.type("LAB");
    await shows(page, ".verdict", /(1 of 1 clusters|well1 well)/);
    await enter(page, "main a");
    await shows(page, "table[aria-label=Workloads]", "running on c");
  },

  async "fences-by-signature"() {
    await choose(page, "fence c");
    await inspect(page);
    const command = (await page.textContent(".hint .cmd")).replace("TEXT", "hangs").replace("FILE", "/etc/palisade/anna");
    await page.fill("#signed", shell(command));
    await enter(page, "button:text('Fence c')");
    await shows(page, "[role=status]", "accepted");
    await shows(page, "table", "c is proven dead");
    await enter(page, "nav a:text('Now')");
    await shows(page, "section:has(h2:text('Last incident'))", "anna (signed order)");
  },

  async "loses-the-broker"() {
    await shows(page, ".verdict", "is unreachable");
    await isUnknown(page, "the broker has stopped");
    await enter(page, "a:text('All clusters')");
    await shows(page, ".verdict.gone", "Unknown: 1000 of 1000 clusters");
  },
};

http.createServer(async (request, response) => {
  try {
    await acts[request.url.slice(1)]();
    assert.deepEqual(errors, []);
  } catch (error) {
    response.statusCode = 500;
    response.write(`${error.stack}\n${await page?.innerText("body").catch(String)}\n${read("/srv/web.log")}`);
  }
  response.end();
}).listen("/run/browser.sock");
