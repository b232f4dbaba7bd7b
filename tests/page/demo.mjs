// demo.mjs LAB: a visitor of `sh tests/demo.sh --stay` types into its terminal, and follows the printed link in Chromium.
import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import { LIMIT_MS, isWell, output, play, terminal, type, typed } from "./playground.mjs";

const newestIncident = () => page.locator("table[aria-label=Incidents] tbody tr").first().textContent();
const databaseStart = () => type("psql -P pager=off -Atc 'select pg_postmaster_start_time()'");

async function isServedBy(host) {
  for (const name of ["web", "shop"]) await shows(page, `${card(host)} .runs`, name);
  assert.equal(await type("curl -sS 10.77.1.50"), `Hello from ${host}`);
  assert.equal(await type("psql -P pager=off -Atc 'select max(id) from orders'"), "4");
}

// Its picture and its example are of one failover. The hosts show the load of this machine, so it has to be idle.
async function renewReadme() {
  const [readme, path] = ["README.md", "agent/manual/pictures/failover.png"].map((name) => new URL(`../../${name}`, import.meta.url).pathname);
  const why = `${(await type("palisade why a | sed '/^$/q'")).trimEnd()}\n`;
  await shows(page, "table", /(fails over to a.*){2}/);
  await page.locator("#hosts", { hasText: /(CPU[1-5]?\d %.*){3}/ }).waitFor({ timeout: LIMIT_MS });
  await page.screenshot({ path, clip: { x: 0, y: 0, width: 1280, height: 808 } });
  fs.writeFileSync(readme, fs.readFileSync(readme, "utf8").replace(/^a was fenced[^`]*/m, why));
}

const welcome = await output();
assert.match(welcome, /All is well/);
const [link, , linkOfA] = welcome.match(/https:\/\/localhost:\S+/g);
process.env.PALISADE_WEB_ADDRESS = new URL("/", link).href;
const { address, card, errors, give, inspect, shown, shows, tour, visitor } = await import("./helpers.mjs");
const page = await visitor({}, link);

const acts = {
  async "logs in by the link"() {
    await shows(page, ".verdict.well", "All is well");
    assert.equal(page.url(), address);
    const elsewhere = await visitor({}, link.replace("localhost", "127.0.0.1"));
    assert.equal(await elsewhere.inputValue("#token"), "");
    await elsewhere.context().close();
    await type("psql -c 'insert into orders values (4)'");
    await isServedBy("a");
  },

  async "mistypes"() {
    for (const command of ["crash", "crash d", "pull-cord a b", "pull-cable a soon"]) await type(command, 2);
  },

  async "crashes a host"() {
    await type("crash a");
    await shows(page, ".phases [aria-current]", "Power off a");
    await shows(page, ".phases .done", "a rejoins");
    await isServedBy("b");
    await shows(page, ".verdict.well", "Fail back shop to a");
    await shows(page, ".phases", /^Detected after \d\.\d s.*a confirmed off after.*Start web and shop after/);
    if (process.env.PALISADE_WRITE_EXAMPLES) await renewReadme();
    await inspect(page);
    const rebooted = await visitor({}, linkOfA);
    await shows(rebooted, ".foot", "visitor");
    await rebooted.context().close();
  },

  async "fails back"() {
    const before = await newestIncident();
    await page.click("a:text-is('Fail back web to a')");
    await give(page, "");
    await type("palisade failback --yes");
    await page.goto(address);
    await isServedBy("a");
    assert.equal(await newestIncident(), before);
    await page.click("th a:text-is('Host a was fenced')");
    await shows(page, ".facts", "shop and web to b");
    await inspect(page);
    await page.goto(address);
  },

  async "pulls a cord"() {
    await isWell();
    await type("pull-cord a");
    await type("on a true", 1);
    await page.locator(".verdict.down strong").waitFor({ timeout: LIMIT_MS });
    assert.doesNotMatch(await newestIncident(), / to b/);
    await inspect(page, "incident");
    await tour(page, "a", "shop");
    await page.click(".verdict a:text('Confirm that a is off')");
    await page.fill("#checked", "the cord is out");
    await page.fill("#typed", "a");
    await inspect(page);
    await give(page, "a test");
    await page.goto(address);
    await isServedBy("b");
    await type("power-on a");
    await isWell();
  },

  async "disturbs the network"() {
    const lives = () => type("palisade status --json | jq -cM '[.hosts[].incarnation]'");
    const before = [await lives(), await databaseStart()];
    for (const command of ["restart-switch", "pull-cable b"]) {
      await type(command);
      await type("until palisade status --json | jq -e '.quorate and (.view | length) == 3'; do sleep 1; done");
      await isServedBy("b");
      assert.deepEqual([await lives(), await databaseStart()], before);
    }
    await page.goto(`${address}incidents`);
    await shows(page, "tr", /Host a was confirmed off.*visitor \(web\)/);
    await inspect(page);
  },

  async "cuts the power"() {
    await page.goto(address);
    // A host is degraded until its probes have looked again, and a failover prefers a healthy one.
    const isReady = 'all(.hosts[]; .health == "healthy") and all(.workloads[]; .can_run_on | index("a"))';
    await type(`until palisade status --json | jq -e '${isReady}'; do sleep 1; done`);
    await type("power-off b");
    await shows(page, ".phases .done", "Start web and shop");
    await isServedBy("a");
    assert.equal(await page.locator("tr", { hasText: /lost quorum.* to / }).count(), 0);
  },

  async "pulls a cable for too long"() {
    // After so many faults, an alarm about unstable links may last for an hour.
    const allAreMembers = () => type("until palisade status --json | jq -e '(.view | length) == 3'; do sleep 1; done");
    await type("power-on b");
    await allAreMembers();
    await type("pull-cable b 25");
    await allAreMembers();
    assert.match(await type("palisade why b"), /^b was fenced/);
    await isServedBy("a");
  },

  async "has tried each command of the help"() {
    assert.match(await type("palisade why a"), /^a /);
    assert.match(await type("palisade status"), /quorate, member/);
    assert.match(await type("psql -P pager=off -c 'table orders'"), /4 rows/);
    assert.equal(await type("on b hostname"), "b");
    const offered = [...(await type("help")).matchAll(/^ {4}([a-z-]+) /gm)].map(([, command]) => command);
    assert.ok(offered.includes("crash"));
    assert.deepEqual(offered.filter((command) => !typed.some((line) => line.split(" ")[0] === command)), []);
  },

  async "leaves"() {
    const dir = await type("echo $LAB_DIR");
    const id = dir.match(/lab-\d+-\d+$/)[0];
    terminal.stdin.write("exit\n");
    assert.deepEqual(await once(terminal, "exit"), [0, null]);
    const cgroups = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map((root) => `${root}/palisade-${id}`);
    assert.deepEqual([dir, ...cgroups].filter(fs.existsSync), []);
    assert.deepEqual(fs.readdirSync("/run/netns").filter((name) => name.startsWith(id)), []);
    await assert.rejects(page.goto(address), /CONNECTION_REFUSED/);
  },
};

await play(acts, errors, shown);
