// Shows times in the user's time zone, and interprets a time that the user types as local time. Without this
// script, times are in UTC.
"use strict";

const zoneFormat = new Intl.DateTimeFormat(undefined, { timeZoneName: "short" });
const zoneNameAt = (time) => zoneFormat.formatToParts(time).find(({ type }) => type === "timeZoneName").value;

function localise(container) {
  for (const element of container.querySelectorAll("time[data-from]")) {
    const time = new Date(element.dateTime);
    if (Number.isNaN(time.getTime())) continue;
    const local = new Date(time - time.getTimezoneOffset() * 60000).toISOString().replace("T", " ");
    element.textContent = `${local.slice(element.dataset.from, element.dateTime.length - 1)} ${zoneNameAt(time)}`;
  }
}

localise(document);
// If page.js has failed to load, fall back to reloading the page, as a browser without JavaScript does.
addEventListener("load", () => document.querySelector("html:not(.live) .beat") && setTimeout(() => location.reload(), 10000));
const timeInput = document.querySelector("#at");
if (timeInput) {
  document.querySelector("#zone").textContent = `A date and time without a zone are taken as your local time (${zoneFormat.resolvedOptions().timeZone}). `;
  timeInput.form.addEventListener("formdata", ({ formData }) => {
    const [, day, hour, rest] = timeInput.value.trim().match(/^(\d{4}-\d\d-\d\d)[ Tt]+(\d\d?)((?::\d\d){1,2}(?:\.\d+)?)$/) ?? [];
    const offsetMinutes = -new Date(`${day}T${hour?.padStart(2, "0")}${rest}`).getTimezoneOffset();
    if (Number.isNaN(offsetMinutes)) return;
    const offset = new Date(Math.abs(offsetMinutes) * 60000).toISOString().slice(11, 16);
    formData.set("at", `${timeInput.value.trim()}${offsetMinutes < 0 ? "-" : "+"}${offset}`);
  });
}
