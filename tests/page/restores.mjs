// The acts of the scenario `restore-shown`.
import assert from "node:assert/strict";

import { address, inspect, loggedIn, shows } from "./helpers.mjs";

let page;

export const restores = {
  async "sees-a-restore"() {
    page = await loggedIn("viewer");
    await shows(page, "#restores li", /Restore of backup shop on a: restoring.* % of /);
    await page.locator("#restores progress[value]").waitFor();
  },

  // The page has stayed open since the last act.
  async "sees-a-live-restore"() {
    await shows(page, "#restores li", /Live restore of backup shop on a: copying the disks.*25 % of 4.0 GiB/);
    assert.equal(await page.getAttribute("#restores progress", "value"), "25");
    await shows(page, ".verdict, #alarms", "no failover, no migration");
    await inspect(page);
    for (const path of ["backups", "workloads/shop", "hosts/a"]) {
      await page.goto(`${address}${path}`);
      await shows(page, "#restores li", "25 % of 4.0 GiB");
    }
  },

  async "sees-no-restore"() {
    await page.locator("#restores").waitFor({ state: "detached" });
  },
};
