// The page in a real browser. Each request on /run/browser.sock plays one act, so that a scenario can let hosts die in between.
import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import net from "node:net";

import {
  address, agent, api, card, choose, chooseInList, enter, errors, figure, give, inspect, isUnknown, logIn, loggedIn, read, serverMemory, serverPid,
  shell, shown, shows, tabTo, timed, visitor,
} from "./helpers.mjs";
import { overview } from "./overview.mjs";
import { restores } from "./restores.mjs";
import { work } from "./work.mjs";

let page;
let withoutScript;

// MQTT 3.1.1, sections 2.2.3, 3.1 and 3.3: enough to publish many messages over one connection.
function packet(type, topic, rest) {
  const body = Buffer.concat([Buffer.from([0, topic.length]), Buffer.from(topic), Buffer.from(rest)]);
  const length = [];
  for (let left = body.length; left > 0; left >>= 7) length.push((left & 127) | (left > 127 ? 128 : 0));
  return Buffer.concat([Buffer.from([type, ...length]), body]);
}

// So many clusters of three hosts report every 10 s, until the returned function is called. Their reports are those of this cluster with
// another name, without its alarms, and with `changes`.
async function fakeFleet(count, changes) {
  const reports = ["a", "b", "c"].map((host) => ({ ...agent(`/v1/status?at=${host}`), ills: [], alarms: [], alarm_codes: [] }));
  reports.flatMap(({ hosts }) => hosts).forEach((host) => (host.health = "healthy"));
  const broker = net.connect(1883, read("/etc/palisade/web/web.toml").match(/mqtt:\/\/([\d.]+)/)[1]);
  await once(broker, "connect");
  broker.resume().write(packet(0x10, "MQTT", [4, 2, 0, 0, 0, 0]));
  const publish = (at) => {
    const [cluster, report] = [`site-${String(Math.floor(at / 3)).padStart(3, "0")}`, reports[at % 3]];
    const message = { ...report, cluster, ...changes(cluster), agent: "running", time_ms: Date.now() };
    broker.write(packet(0x30, `palisade/${cluster}/host/${report.host}/state`, JSON.stringify(message)));
  };
  let sent = 0;
  const load = setInterval(() => Array.from({ length: Math.ceil((count * 3) / 100) }, () => publish(sent++ % (count * 3))), 100);
  return () => {
    clearInterval(load);
    broker.end();
  };
}

const acts = {
  ...overview,
  ...work,
  ...restores,

  async "logs-in"() {
    page = await visitor();
    assert.doesNotMatch(await page.content(), /\blab\b/, "a stranger learns the name of the cluster");
    await enter(page, "#token", "guess");
    await shows(page, "[role=alert]", "not known");
    await inspect(page);
    await enter(page, "#token", read("/srv/anna").toUpperCase());
    // The hosts of the lab may have alarms, such as about their clock.
    await shows(page, ".verdict", /^(All is well|Alarm: |Alarms in 1 of 1)/);
  },

  async "watches"() {
    await inspect(page);
    await timed(page, "one cluster", "");
    withoutScript = await loggedIn("viewer", { javaScriptEnabled: false });
    await page.evaluate(() => {
      window.shown = {};
      const note = () => {
        document.querySelectorAll(".phases .done b").forEach(({ textContent }) => (shown[textContent] ??= Date.now()));
        window.showedTheFence ||= document.querySelector(".verdict .phases [aria-current]")?.textContent.includes("Power off c");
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
      assert.match(await tab.textContent(".verdict"), /^db is down for \d+ s.*c is unreachable.*/s);
      await shows(tab, ".verdict > .remedy", "palisade confirm c");
      assert.match(await tab.textContent(".phases"), /^Detected after .*Has quorum 2 of 3.*Power off c.*Start db.*c rejoins/);
      assert.match(await tab.textContent(card("c")), /db.*may still be running/);
    }
  },

  async "inspects-the-incident"() {
    await inspect(page);
    // This cluster has operators, so no token stands in for their keys.
    fs.writeFileSync("/srv/root", shell("palisade web token root --role admin"));
    assert.match(api("root", "orders", { order: "confirm", about: "c", reason: "test", checked: "nothing" }).detail, /sign/);
  },

  async "sees-db-back"() {
    await shows(page, `${card("b")} .runs`, "db");
    await shows(page, ".phases", /c confirmed off after.*Start db after/);
    const times = await page.evaluate(() => window.shown);
    assert.ok(times, "the page was loaded again");
    const { began, milestones } = api("viewer", "incidents").incidents.at(-1);
    const delays = ["Detected", "c confirmed off", "Start db"].map((step, at) => times[step] - Date.parse(began) - milestones[at + 1].at_ms);
    assert.ok(delays.every(Number.isFinite), `too few steps were shown: ${Object.keys(times)}`);
    figure(`from a record to the page, ms: ${delays.join(" ")}`);
    await enter(page, "section:has(h2:text('Incidents')) a");
    await shows(page, ".fall", /Last contact.*Detected.*Confirmed off.*Workloads back on b.*Clients back at 10\.77/);
    await enter(page, "summary:text('All records')");
    await shows(page, ".log", /last contact.*decides to fence c/s);
    await inspect(page);
    await enter(page, "nav a:text('Incidents')");
    await shows(page, "h1", /^Incidents$/);
    await inspect(page);
  },

  async "acknowledges"() {
    const tab = await loggedIn("anna");
    await shows(tab, "section:has(h2:text('Notifications'))", /Incident 1 to pager.*<i>paged<\/i>/);
    await enter(tab, "a:text('Acknowledge')");
    await give(tab, "on my way");
    await enter(tab, "nav a:text('Overview')");
    await shows(tab, "li", "acknowledged by anna");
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
    await give(page, "no");
    await page.goto(`${address}plans/tidy`);
    await shows(page, "[role=status]", "undone");
    assert.ok(!fs.existsSync("/srv/tidy"));
  },

  async "answers-late"() {
    shell("palisade plan run drop --reason test --yes --no-wait");
    await page.goto(`${address}plans/drop`);
    await enter(page, "a:text-is('Yes')");
    await shows(page, "li", "The plan asks: Are the users out?");
    // Another operator is quicker, and the next step fails.
    shell("! palisade plan answer drop yes 2>/dev/null");
    const planPage = await page.context().newPage();
    await planPage.goto(`${address}plans/drop`);
    await shows(planPage, ".offers", "Skip the step");
    await planPage.close();
    await enter(page, "#reason", "they are out");
    await shows(page, "#fault", "the consequences have changed");
    await shows(page, "li", "This answer will be rejected");
    await enter(page, "#reason");
    await shows(page, "[role=status]", "rejected");
    await shows(page, "p", "the plan is not waiting at question 1.1.0");
    const order = `-H 'Content-Type: application/json' -d '{"order": "plan-next", "about": "drop", "reason": "yes"}'`;
    assert.match(shell(`curl -sk -H "Authorization: Bearer $(cat /srv/anna)" ${order} ${address}v1/orders`), /would skip a failed step/);
    assert.ok(!fs.existsSync("/srv/dropped"));
    await page.goto(`${address}plans/drop`);
    await enter(page, "a:text('Skip the step')");
    await shows(page, "li", "This skips step 2 of 3");
    await give(page, "no dump is needed");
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
    await enter(page, "#at", "snapshot sunday");
    await confirm("Restore db with the data of snapshot sunday");
    // There is no such backup.
    await enter(page, "a:text('Choose another time')");
    await enter(page, "#at", "2024-01-01 14:00+01");
    await confirm("with the data of 2024-01-01 12:00:00 UTC");
    await shows(page, ".steps .now", "the data that you expect");
    await shows(page, ".steps", /anna .* chose the data of 2024-01-01 12:00:00 UTC/);
    assert.equal(read("/srv/db/from"), "monday");
    const order = (body) => api("anna", "orders", { about: "restore-db", reason: "test", ...body });
    assert.equal(api("anna", "plans/restore-db").last_run.restores, "2024-01-01T12:00:00Z");
    assert.equal(order({ order: "plan-stop" }).state, "accepted");
    assert.match(order({ order: "plan-run", at: "yes" }).detail, /not a valid time/);
    assert.equal(order({ order: "plan-run" }).state, "accepted");
    await page.locator("a:text('Choose the time')").waitFor();
    assert.match(order({ order: "plan-next" }).detail, /does not specify a time/);
    await enter(page, "a:text('Choose the time')");
    await shows(page, "h1", "To which time");
    assert.equal(order({ order: "plan-stop" }).state, "accepted");
  },

  async "drills"() {
    fs.writeFileSync("/srv/carl", shell("palisade web token carl --role drill"));
    const tab = await loggedIn("carl");
    await enter(tab, "th a:text-is('db')");
    await shows(tab, ".offers", /^Drill a crash$/);
    await chooseInList(tab, "Drills", "Workload db", "Drill a crash");
    await give(tab, "audit");
    await enter(tab, "nav a:text('Drills')");
    await enter(tab, "a:text('Drill 1')");
    await shows(tab, "[role=status]", "passed");
    await inspect(tab);
    const status = shell(`curl -sk -H "Authorization: Bearer $(cat /srv/viewer)" ${address}v1/status`);
    assert.match(status, /"last_drill":\{"number":1,/);
    await tab.context().close();
  },

  async "stops-db"() {
    await choose(page, "db", "Stop");
    await inspect(page);
    await give(page, "<b>new disk</b>");
    await shows(page, "dd", "<b>new disk</b>");
    await shows(page, "table", "db is stopped");
    await inspect(page);
    await withoutScript.click("nav a:text('Audit log')");
    await shows(withoutScript, "li", /Stop db.*by anna/);
    await withoutScript.click("nav a:text('Overview')");
    await shows(withoutScript, "h2", "Hosts");
    assert.equal(await withoutScript.locator("a[href*='orders/new']").count(), 0);
  },

  // The order waits on b, and bert has a token only for the page of a.
  async "disarms-with-two"() {
    await choose(page, "", "Disarm fencing");
    await page.fill("#length", "2 Stunden");
    await enter(page, "#reason", "new switch");
    await shows(page, "[role=alert]", "2 Stunden is not a valid duration");
    await page.fill("#length", "2h");
    await enter(page, "#reason");
    await shows(page, "[role=status]", "waiting for a second operator");
    assert.deepEqual(await page.locator("main button").allTextContents(), ["Withdraw"]);
    assert.equal(agent("/v1/status").disarmed_ms, null);
  },

  async "approves-after-a-restart"() {
    const bert = await loggedIn("a-bert", {}, read("/srv/a-address"));
    await enter(bert, "section:has(h2:text('Pending actions')) a");
    await shows(bert, "main", /new switch.*Protection you lose.*unreachable hosts are not fenced/s);
    await inspect(bert);
    // As if bert had read other consequences.
    await bert.evaluate(() => {
      document.querySelector("[name=forecast]").value = "earlier";
      document.querySelector("button.down").click();
    });
    await shows(bert, "#fault", "the consequences have changed");
    assert.equal(agent("/v1/status").disarmed_ms, null);
    await enter(bert, "button:text('Approve')");
    for (const tab of [bert, page]) await shows(tab, "#result", /^done.*disarmed/);
    const { id } = api("anna", "orders", { order: "disarm", length_ms: 60000, reason: "by mistake" });
    await enter(bert, "nav a:text('Overview')");
    await enter(bert, `a[href$='${id}']`);
    await enter(bert, "button:text('Withdraw')");
    await page.goto(`${address}orders/${id}`);
    await shows(page, "dd", "bert withdrew the action");
    assert.equal(api("bert", `orders/${id}/approvals`, undefined, "POST").status, 409);
    await bert.context().close();
    await withoutScript.context().close();
  },

  async "moves-in-three-clicks"() {
    await page.goto(address);
    for (const target of ["th a:text-is('db')", "a:text('Fail back db to c')", "button:text('Move db to c')"]) await page.click(target);
    await shows(page, "#result", /^done.*db runs on c/);
    assert.deepEqual(api("anna", "previews", { order: "drain", about: "c" }).consequences.filter((one) => /^workload db.* b/.test(one)).length, 1);
    await choose(page, "c", "Drain");
    await shows(page, "li", /^workload db/);
    await give(page, "");
    await enter(page, "a:text('Go to the host')");
    await shows(page, ".verdict", "Host c is drained");
    await shows(page, "section:has(h2:text('Incidents'))", "c was fenced");
    await inspect(page);
    await choose(page, "c", "Undrain");
    await give(page, "");
    await chooseInList(page, "Plans", "power-down", "Run the plan");
    await shows(page, ".verdict.alarm", "shuts down all hosts");
    await page.locator("button.down").waitFor();
  },

  async "restores-in-five-clicks"() {
    await chooseInList(page, "Backups", "db", "Back up now");
    await give(page, "");
    await page.goto(`${address}workloads/db`);
    await page.locator("a:text('Restore monday')").waitFor();
    await page.goto(`${address}orders/new?order=plan-run+restore-db&at=2023-01-01T12:00Z`);
    await shows(page, ".verdict", "No backup is that old");
    assert.equal(await page.locator("main button").count(), 0);
    await page.goto(address);
    await page.click("th a:text-is('db')");
    await page.locator("a:text('Restore monday')").waitFor();
    await inspect(page);
    await page.click("a:text-is('Restore…')");
    await page.locator("#at:focus").waitFor();
    await page.locator("button:text('Choose tuesday')").waitFor();
    await page.keyboard.type("2024-01-02 13:00 UTC");
    await page.click("button:text('Continue')");
    await shows(page, ".verdict.alarm", /data of 2024-01-02 12:00:00 UTC.*replaces its live data/s);
    await shows(page, "li", "The backup tuesday of ");
    await page.locator("#reason:focus").waitFor();
    await page.keyboard.type("a DELETE");
    await page.click("button.down");
    await shows(page, "#result", /the data that you expect\?\s*$/);
    await inspect(page);
    await page.click("button:text('Yes')");
    await shows(page, "#result", /^done/);
    assert.equal(read("/srv/db/from"), "tuesday");
    await page.goto(`${address}orders/new?order=plan-run+restore-db`);
    await inspect(page, "restore-choice");
    await page.click("button:text('Choose monday')");
    await shows(page, "main", /The backup monday of .*replaces \/srv\/db/s);
    await inspect(page, "restore-plan");
  },

  // nginx has its defaults, and serves the page of b under /ha/, and that of a on another port of the same name.
  async "works-behind-nginx"() {
    const [proxy, other] = ["https://127.0.0.1:8443/ha/", "https://127.0.0.1:8444/"];
    const first = await loggedIn("anna", {}, `${proxy}workloads/db`);
    assert.equal(first.url(), `${proxy}workloads/db`);
    const tabs = [first];
    for (const link of [other, ...Array(7).fill(`${proxy}workloads/db`)]) {
      const tab = await first.context().newPage();
      await tab.goto(link);
      link === other ? await logIn(tab, "a-bert") : tabs.push(tab);
    }
    // More planned work than the list of incidents has.
    const fence = api("viewer", "incidents").incidents.findLast(({ cause }) => cause === "fenced").id;
    for (let round = 0; round < 11; round++) shell("palisade workload stop db --reason patch --yes && palisade workload start db --reason patched");
    shell(`${new URL("browser", import.meta.url).pathname} again`);
    shell("palisade workload stop db --reason patch --yes");
    for (const tab of tabs) await shows(tab, "h1", /^db is stopped/);
    for (const tab of tabs.slice(1)) await tab.close();
    await shows(first, "table[aria-label=Outages]", "host c was lost");
    await shows(first, "h2", "Last 365 days less than a day on record");
    await inspect(first);
    assert.match(api("viewer", `incidents/${fence}`).headline, /c was fenced/);
    assert.ok(api("viewer", "orders").orders.some(({ order, result }) => order === "workload-move" && result === "done"));
    await choose(first, "db", "Start");
    await give(first, "");
    assert.ok(first.url().startsWith(`${proxy}orders/`));
    await first.context().close();
  },

  async "loses-the-server"() {
    await enter(page, "nav a:text('Overview')");
    await shows(page, ".verdict.alarm", "alarm");
    await inspect(page);
    figure(`memory for one cluster: ${serverMemory()}`);
    process.kill(serverPid(), "SIGSTOP");
    await isUnknown(page, "the server is silent").finally(() => process.kill(serverPid(), "SIGCONT"));
    await shows(page, ".verdict.alarm", "alarm");
    assert.doesNotMatch(await page.textContent("table[aria-label=Protection]"), /unknown was/);
  },

  async "loses-the-agent"() {
    await isUnknown(page, "the agent has stopped");
    await shows(page, ".verdict", "no agent runs");
    await inspect(page);
  },

  async "is-logged-out"() {
    await shows(page, "h1", "Log in");
  },

  async "sees-ten-thousand"() {
    const stop = await fakeFleet(10000, (cluster) => (cluster === "site-9999" ? { quorate: false } : {}));
    try {
      await shows(page, ".verdict", /^DOWN: 1 of 10001 clusters1 down, (1 with alarms, 9999|10000) healthy/);
      assert.equal(await page.textContent(".fleet a"), "site-9999");
      await timed(page, "10,000 clusters", "");
      await enter(page, ".fleet a");
      await shows(page, "h1", "has no quorum");
      await page.goBack();
      await inspect(page);
      figure(`memory for 10,000 clusters: ${serverMemory()}`);
    } finally {
      stop();
    }
  },

  async "sees-a-thousand"() {
    const alarms = ["fence device bmc-b does not work: no answer"];
    const stop = await fakeFleet(999, (cluster) => (["site-017", "site-640"].includes(cluster) ? { alarms } : {}));
    try {
      await shows(page, ".verdict", /Alarms in (2 of 1000 clusters2 with alarms, 998|3 of 1000 clusters3 with alarms, 997) healthy/);
      await inspect(page, "fleet");
      await timed(page, "1,000 clusters", "");
      await timed(page, "a filter of 1,000 clusters", "?name=site-64");
      figure(`memory for 1,000 clusters: ${serverMemory()}`);
    } finally {
      stop();
    }
    await tabTo(page, "#name");
    await page.keyboard.type("LAB");
    await shows(page, ".verdict", /(1 of 1 clusters|well1 healthy)/);
    await enter(page, "main a");
    await shows(page, `${card("c")} .runs`, "db");
  },

  async "fences-by-signature"() {
    await choose(page, "c", "Fence");
    await inspect(page);
    const command = (await page.textContent(".hint .cmd")).replace("TEXT", "hangs").replace("FILE", "/etc/palisade/anna");
    await page.fill("#signed", shell(command));
    await enter(page, "button:text('Fence c')");
    await shows(page, "[role=status]", "accepted");
    await shows(page, "table", "c is out of the cluster");
    await shows(page, "#result", /^done/);
    await enter(page, "nav a:text('Overview')");
    await shows(page, "section:has(h2:text('Incidents'))", "anna (signed order)");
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
    response.write(`${error.stack}\n${await shown()}\n${read("/srv/web.log")}`);
  }
  response.end();
}).listen("/run/browser.sock");
