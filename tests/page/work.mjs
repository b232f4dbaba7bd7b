// The acts of the scenarios `web-month` and `web-many`. The first one also makes the pictures of the manual.
import assert from "node:assert/strict";
import fs from "node:fs";

import { address, api, choose, enter, give, inspect, loggedIn, shell, shows, timed, tour } from "./helpers.mjs";

let page;

async function order(subject, words, reason, result) {
  await choose(page, subject, words);
  await give(page, reason, result);
}

export const work = {
  async "begins-the-month"() {
    fs.writeFileSync("/srv/anna", shell("palisade web revoke anna >&2 && palisade web token anna --role admin"));
    page = await loggedIn("anna");
    await shows(page, ".verdict.well", "All is well");
    await order("files", "Back up now", "before the update");
    await order("files", "Test restore", "monthly check");
    await order("shop", "Move to b", "new memory for a");
    await order("shop", "Fail back shop to a", "a is back");
    await choose(page, "c", "Start maintenance");
    await inspect(page, "order");
    await give(page, "new disks");
  },

  async "sees-planned-work"() {
    await page.goto(address);
    await shows(page, ".verdict.plan", "Planned work");
    await shows(page, ".verdict", "c is in maintenance");
    // Its unplugged BMC and the lost redundancy get no entries of their own.
    assert.equal(await page.locator("#alarms").count(), 0);
    await tour(page, "c", "intranet");
  },

  async "ends-the-maintenance"() {
    await order("c", "End maintenance", "the disks are in");
  },

  async "drills-a-host"() {
    await order("c", "Drill a host failure", "quarterly drill");
    await enter(page, "a:text('Go to the drills')");
    await enter(page, "a:text('Drill 1')");
    await shows(page, "[role=status]", "passed");
    await inspect(page, "drill");
  },

  async "sees-all-well"() {
    await page.goto(address);
    await shows(page, ".verdict.well", "All is well");
    await shows(page, "table[aria-label=Protection] tr", /^shop.*replica on .*no backup/);
    // While the drill cut it off, c has recorded the loss of the other two.
    assert.doesNotMatch(await page.locator("main").innerText(), /\b[ab] confirmed off/);
    await inspect(page, "cluster");
    await tour(page, "a", "shop", "workloads/files", "incidents", "backups", "drills", "plans", "plans/power-down", "orders");
  },

  async "sees-an-outage"() {
    await shows(page, ".verdict.down", "palisade confirm c");
    await inspect(page);
    await tour(page, "c", "intranet");
  },

  async "sees-the-history"() {
    await page.goto(`${address}workloads/intranet`);
    await shows(page, "table[aria-label=Outages]", /host c was lost.*a drill of host c/s);
    await shows(page, "h1", "is running on");
    await inspect(page, "workload");
    assert.equal(api("viewer", "workloads/intranet").availability.days_30.outages, 1);
  },

  async "fails-to-start"() {
    await order("mail", "Start", "", "failed");
  },

  async "sees-256-workloads"() {
    page = await loggedIn("anna");
    await shows(page, "h2", "256 of 256 workloads running");
    await inspect(page);
    for (const path of ["", "hosts/a", "workloads/db", "incidents"]) await timed(page, `256 workloads, /${path}`, path);
  },
};
