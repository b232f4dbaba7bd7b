// Shows times in the zone of the reader, and takes a typed time to be in that zone. Without this script, times are in UTC.
"use strict";

const zones = new Intl.DateTimeFormat(undefined, { timeZoneName: "short" });
const zoneAt = (time) => zones.formatToParts(time).find(({ type }) => type === "timeZoneName").value;

function localise(part) {
  for (const element of part.querySelectorAll("time[data-from]")) {
    const time = new Date(element.dateTime);
    if (Number.isNaN(time.getTime())) continue;
    const local = new Date(time - time.getTimezoneOffset() * 60000).toISOString().replace("T", " ");
    element.textContent = `${local.slice(element.dataset.from, element.dateTime.length - 1)} ${zoneAt(time)}`;
  }
}

localise(document);
// If the request for the other script has failed, the page renews itself as it does without scripts.
addEventListener("load", () => document.querySelector("html:not(.live) .beat") && setTimeout(() => location.reload(), 10000));
const typed = document.querySelector("#at");
if (typed) {
  document.querySelector("#zone").textContent = `A date and a time without a zone are in yours, ${zones.resolvedOptions().timeZone}. `;
  typed.form.addEventListener("formdata", ({ formData }) => {
    const [, day, hour, rest] = typed.value.trim().match(/^(\d{4}-\d\d-\d\d)[ Tt]+(\d\d?)((?::\d\d){1,2}(?:\.\d+)?)$/) ?? [];
    const minutes = -new Date(`${day}T${hour?.padStart(2, "0")}${rest}`).getTimezoneOffset();
    if (Number.isNaN(minutes)) return;
    const offset = new Date(Math.abs(minutes) * 60000).toISOString().slice(11, 16);
    formData.set("at", `${typed.value.trim()}${minutes < 0 ? "-" : "+"}${offset}`);
  });
}
