// The acts of the scenarios `web-confirm`, `web-large` and `guest-inventory`. In the first two, the workload db runs on b, and the page on a.
import assert from "node:assert/strict";
import fs from "node:fs";

import { address, agent, api, card, choose, enter, give, inspect, loggedIn, shell, shows, timed, tour } from "./helpers.mjs";

let page;
const CONFIRM = "a:text('Confirm that b is off')";
const hostB = () => agent("/v1/status").hosts.find(({ name }) => name === "b");

export const overview = {
  async "sees-the-hosts"() {
    fs.writeFileSync("/srv/root", shell("palisade web token root --role admin"));
    page = await loggedIn("root", { timezoneId: "Asia/Seoul" });
    await page.goto(`${address}hosts/b`);
    await shows(page, "main", /CPU\d+ %Memory[\d.]+ of [\d.]+ GiB.*Disk \/\d+ % full.*Version\d.*bmc-b OK.*Health.*Power.*not checked.*Services.*palisade-agent: running/s);
    const [utc, local] = await page.$eval(".top time", ({ dateTime, textContent }) => [dateTime, textContent]);
    assert.equal(local, `${new Date(Date.parse(utc) + 9 * 3600000).toISOString().slice(11, 19)} GMT+9`);
    await page.goto(`${address}workloads/db`);
    await shows(page, "main", /Configuration service.*fails over to a.*No backups are set up/s);
    await page.goto(`${address}orders/new?order=plan-run+power-down&at=`);
    await enter(page, "#at", "2024-01-02 9:00");
    await shows(page, "h1 time[datetime='2024-01-02T00:00:00Z']", "2024-01-02 09:00:00 GMT+9");
    await page.goto(address);
  },

  async "tours"() {
    await tour(page, "b", "db");
    await timed(page, `${agent("/v1/status").hosts.length} hosts`, "");
  },

  async "reads-a-stale-forecast"() {
    await page.goto(`${address}hosts/b`);
    await enter(page, "a:text('Start maintenance')");
    await shows(page, "li", /^workload db.* a/);
    shell("palisade host drain a --reason colleague --yes");
    await enter(page, "#reason", "new disks");
    await shows(page, "#fault", "the consequences have changed");
    assert.equal(await page.inputValue("#reason"), "new disks");
    assert.equal(hostB().maintenance_ms, null);
  },

  async "undrains-by-the-button"() {
    await page.goto(address);
    await page.click(":is(.verdict, #alarms) a:text-is('Undrain a')");
    await give(page, "");
    await page.goto(address);
  },

  async "protects-the-guests"() {
    page = await loggedIn("anna");
    await shows(page, "#unprotected tr", /not protected\s*clone, new/);
    await shows(page, "#unprotected tr", /ignored\s*lab/);
    await inspect(page);
    await page.click("#unprotected a:text-is('Protect all VMs')");
    await give(page, "");
    await page.goto(`${address}hosts/a`);
    await page.locator("#unprotected").filter({ hasText: "lab", hasNotText: "not protected" }).waitFor();
    await inspect(page);
  },

  async "lacks-a-script"() {
    for (const script of ["time.js", "page.js"]) {
      await page.route(`**/${script}`, (route) => route.abort(), { times: 1 });
      await page.goto(address);
      const first = await page.getAttribute(".top time", "datetime");
      await page.locator(`.top time:not([datetime='${first}'])`).waitFor();
    }
  },

  async "is-asked-to-confirm"() {
    await page.setViewportSize({ width: 390, height: 660 });
    const { y, height } = await page.locator(`.verdict ${CONFIRM}`).boundingBox();
    assert.ok(y + height < 660, "the button is not on the first screen of a phone");
    await shows(page, card("a"), /db.*can start here/);
    assert.doesNotMatch(await page.textContent(card("b")), /bmc-b OK/);
    assert.doesNotMatch(await page.textContent("#hosts"), /degraded/);
    const { began, steps } = api("viewer", "incidents").incidents.find(({ host }) => host === "b");
    const { n, by, at_ms } = steps.find((step) => step.n && step.at_ms >= 0);
    assert.equal(Date.parse(began) + at_ms, Date.parse(agent(`/v1/records?at=${by}&from=${n}`).entries[0].time));
  },

  async "confirms"() {
    assert.equal(api("anna", "orders", { order: "confirm", about: "b", reason: "test", checked: "the cords" }).status, 403);
    await choose(page, "b", "Confirm that b is off…");
    await shows(page, ".verdict", /destroy.*fencing has failed.*bmc-b/s);
    assert.doesNotMatch(await page.textContent("main"), /palisade confirm/);
    await inspect(page);
    await page.fill("#checked", "both cords are out");
    await page.fill("#typed", "a");
    await enter(page, "#reason", "burnt power supply");
    await shows(page, "#fault", "type the name b");
    assert.notEqual(hostB().state, "dead");
    await page.fill("#typed", "b");
    await give(page, "");
  },
};
