// demo-buttons.mjs LAB: a visitor of `sh tests/demo.sh --stay` presses each button that the web UI offers. Both services answer afterwards.
import assert from "node:assert/strict";
import { once } from "node:events";
import { LIMIT_MS, isWell, output, play, terminal, type } from "./playground.mjs";

// The first link is that of host c, which the visitor leaves alone.
const [link] = (await output()).match(/https:\/\/localhost:\S+/g);
process.env.PALISADE_WEB_ADDRESS = new URL("/", link).href;
const { address, errors, shown, shows, visitor } = await import("./helpers.mjs");
const page = await visitor({}, link);
page.context().setDefaultTimeout(LIMIT_MS);

// The link of each button, by its label. An alarm offers the same link as the page of its subject, under another label.
const offered = new Map();
const followed = new Set();
// tests/page/demo.mjs presses this one after it has pulled a cord.
const pressed = new Set(["Confirm that X is off…"]);
const kindOf = (words) => words.replace(/\b([abc]|web|shop)\b/g, "X");

async function open(path, words) {
  await page.goto(`${address}${path}`);
  const button = page.locator(`.offers a:text-is('${words}')`).first();
  await button.waitFor();
  const links = await page.locator(".offers a").evaluateAll((all) => all.map((link) => [link.textContent, link.href]));
  for (const [text, href] of links) offered.set(kindOf(text), kindOf(href));
  followed.add(kindOf(await button.evaluate((link) => link.href)));
  await button.click();
  await shows(page, "h1", /\?$/);
  // The page offers no form for a drill while the cluster still recovers from the previous act.
  const deadline = Date.now() + LIMIT_MS;
  while (!(await page.locator("#reason").count())) {
    assert.ok(Date.now() < deadline, `${words} stays impossible`);
    await page.reload();
  }
  await page.fill("#reason", "a test");
  await page.press("#reason", "Enter");
  pressed.add(kindOf(words));
}

async function press(path, words) {
  await open(path, words);
  await shows(page, "#result [role=status], #fault", /done|failed|rejected/);
  assert.match(await page.textContent("#result, #fault"), /^done/, words);
}

const waitFor = (filter) => type(`until palisade status --json | jq -e '${filter}' >/dev/null; do sleep 1; done`);
const hostOf = (workload) => type(`palisade status --json | jq -rM '.workloads[] | select(.name == "${workload}") | .on[0]'`);

async function answers() {
  await isWell();
  assert.equal(await type("curl -sS 10.77.1.50"), `Hello from ${await hostOf("web")}`);
  assert.equal(await type("psql -P pager=off -Atc 'select max(id) from orders'"), "3");
}

async function goesHome() {
  await answers();
  // The replica on a may still be catching up.
  await waitFor('all(.workloads[]; .on + .can_run_on | index("a"))');
  await type("palisade failback --yes");
  await answers();
}

const acts = {
  async "drills the crash of each workload"() {
    for (const workload of ["web", "shop"]) {
      await press(`workloads/${workload}`, "Drill a crash");
      await answers();
    }
    await type("palisade drill workload web --yes");
    await goesHome();
  },

  async "kills nginx"() {
    await type("on a sh -c 'old=$(cat /run/nginx.pid); kill -KILL $old $(cat /proc/$old/task/$old/children); while [ $(cat /run/nginx.pid) = $old ]; do sleep 0.1; done'");
    await answers();
  },

  async "moves, stops and starts each workload"() {
    for (const workload of ["web", "shop"]) {
      const path = `workloads/${workload}`;
      await press(path, "Move to b");
      assert.equal(await hostOf(workload), "b");
      await answers();
      await press(path, `Fail back ${workload} to a`);
      assert.equal(await hostOf(workload), "a");
      for (const words of ["Stop", "Start"]) await press(path, words);
      await goesHome();
    }
  },

  async "unmanages the web service"() {
    for (const words of ["Unmanage", "Manage again"]) await press("workloads/web", words);
    await answers();
  },

  async "moves a workload to a repaired host"() {
    await type("on b sh -c 'echo broken >>/etc/nginx/nginx.conf'");
    for (let failures = 0; failures < 3; failures++) {
      await type("palisade workload move web --to b", 1);
      await waitFor('.workloads[0] | .on == ["a"] and .not_yet_on == []');
    }
    await waitFor('.workloads[0].can_run_on == ["c"]');
    await type("on b sed -i /broken/d /etc/nginx/nginx.conf");
    await press("workloads/web", "Move to b");
    assert.equal(await hostOf("web"), "b");
    await goesHome();
  },

  async "drains a host, and maintains it"() {
    for (const [begin, end] of [["Drain", "Undrain"], ["Start maintenance", "End maintenance"]]) {
      await press("hosts/a", begin);
      assert.notEqual(await hostOf("web"), "a");
      await press("hosts/a", end);
      await goesHome();
    }
  },

  async "fences a host"() {
    await press("hosts/a", "Fence");
    await goesHome();
    // A fenced host is powered on again by itself, but one that was off already is not.
    await type("power-off a");
    await waitFor('.hosts[0].state == "dead"');
    await press("hosts/a", "Unfence");
    await goesHome();
  },

  async "drills a host"() {
    await press("hosts/a", "Drill a host failure");
    await goesHome();
  },

  async "ends a drill"() {
    await open("hosts/b", "Drill a host failure");
    await page.locator("#result").waitFor();
    await press("drills", "End the drill");
    await answers();
  },

  async "disarms fencing, and mutes notifications"() {
    for (const words of ["Disarm fencing", "Arm fencing", "Mute notifications", "Unmute notifications"]) await press("", words);
    await answers();
  },

  async "has pressed each button"() {
    // The agent would reject this one for a replicated database.
    await page.goto(`${address}workloads/shop`);
    await shows(page, ".offers", "Stop");
    assert.doesNotMatch(await page.textContent(".offers"), /Unmanage/);
    assert.deepEqual([...offered].filter(([words, href]) => !pressed.has(words) && !followed.has(href)), []);
    terminal.stdin.write("exit\n");
    assert.deepEqual(await once(terminal, "exit"), [0, null]);
  },
};

await play(acts, errors, shown);
