//! Reads the new entries of the BMC's event log through Redfish (DSP0268, "LogService" and "LogEntry").
//!
//! Services list their entries in pages, either oldest first or newest first, and some list only links to the
//! entries. So each reading walks back from the newest entry until it meets a known one. The very first
//! reading starts at the end of the log.

mod meaning;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use palisade_client::health::sanitize_device_text;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::events::{is_full, log_part};
use super::redfish::{GetResource, entries, field};
use super::{BmcPart, HostCheckError, PartGroup, PartReading, SensorRole};

/// The names of the log with the hardware's events, the most specific first: those of HPE, Lenovo, Dell and
/// others, Supermicro, and OpenBMC.
const LOG_NAMES: [&str; 8] =
    ["iml", "platformlog", "standardlog", "sel", "log1", "eventlog", "systemlog", "log"];
/// Bounds on the requests of one reading (SAFE-12): for pages, and for entries that are listed only as links.
const MAX_PAGES: usize = 32;
const MAX_LINKS: usize = 32;
/// The position in the log is remembered as up to this many entries (*marks*), because an operator may delete
/// the newest ones.
const MAX_MARKS: usize = 4;
/// For how many rounds of health checks the log is skipped after a failure, and after no log was found.
const SKIPPED_ROUNDS_AFTER_FAILURE: u32 = 5;
const SKIPPED_ROUNDS_WITHOUT_LOG: u32 = 120;
/// A `Created` timestamp before this year comes from a clock that is not set.
const FIRST_VALID_YEAR: &str = "2010";

/// The state of the log reader, which is kept until the next reboot.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RedfishLog {
    /// `None` before the very first reading.
    pub(super) position: Option<LogPosition>,
    service: Option<LogService>,
    paused_rounds: u32,
    /// Why the last attempt has failed.
    failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct LogService {
    entries_path: String,
    /// The number of entries at which the log stops. `None` if it is circular, or does not say.
    capacity: Option<u64>,
}

/// How far the log has been read. This outlives a reboot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LogPosition {
    entries_path: String,
    /// The page that had the newest entry.
    page_path: String,
    /// The last entries that were read, the newest first.
    marks: Vec<EntryMark>,
    /// The latest hardware problem of each kind. These are kept here, so that clearing the log does not clear
    /// their alarms.
    findings: Vec<PartReading>,
}

/// Identifies an entry, even if its ID is reused after the log has been cleared.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct EntryMark {
    id: String,
    created: String,
    message: String,
    #[serde(default)]
    repeats: u64,
}

/// The pages that one reading has fetched.
struct Listing {
    newest_first: Vec<Value>,
    /// The page that has the newest entry.
    page_path: String,
    total: u64,
}

impl RedfishLog {
    pub(super) fn is_at_end(&self) -> bool {
        self.failure.is_none()
    }

    /// Reads the new entries. Returns one reading for the log itself, and one for each hardware problem
    /// (*finding*) in it. A failure to read the log is returned as a reading too, so that the caller keeps
    /// its sensor readings.
    pub(super) fn read(&mut self, system_path: &str, get: GetResource<'_>) -> Vec<BmcPart> {
        let mut parts = Vec::new();
        if self.paused_rounds > 0 {
            self.paused_rounds -= 1;
        } else {
            self.failure = None;
            match self.read_log(system_path, get) {
                Ok(Some(log)) => parts.push(log),
                Ok(None) => self.paused_rounds = SKIPPED_ROUNDS_WITHOUT_LOG,
                Err(error) => {
                    self.failure = Some(format!("the BMC's event log: {}", error.reason));
                    self.service = None;
                    self.paused_rounds = SKIPPED_ROUNDS_AFTER_FAILURE;
                }
            }
        }
        if let Some(failure) = &self.failure {
            parts.push(PartReading::ok(PartGroup::Board, "event log", "").not_checked(failure));
        }
        parts.extend(self.position.iter().flat_map(|position| position.findings.clone()));
        parts.into_iter().map(|reading| BmcPart { reading, role: SensorRole::Plain }).collect()
    }

    /// Returns the reading of the log itself, or `None` if the BMC has no log.
    fn read_log(
        &mut self,
        system_path: &str,
        get: GetResource<'_>,
    ) -> Result<Option<PartReading>, HostCheckError> {
        if self.service.is_none() {
            self.service = find_service(system_path, get)?;
        }
        let Some(LogService { entries_path, capacity }) = self.service.clone() else {
            if self.position.is_some() {
                return Err("the BMC no longer lists it".to_owned().into());
            }
            return Ok(None);
        };
        let mut position = self.position.clone().unwrap_or_default();
        let is_first_reading = position.entries_path != entries_path;
        if is_first_reading {
            position = LogPosition { entries_path, findings: position.findings, ..LogPosition::default() };
        }
        let listing = position.list(get, is_first_reading)?;
        let total = listing.total;
        position.advance(listing, get, is_first_reading)?;
        self.position = Some(position);
        let drops_events = capacity.is_some_and(|capacity| is_full(total, capacity));
        Ok(Some(log_part(u32::try_from(total).unwrap_or(u32::MAX), drops_events)))
    }
}

impl LogPosition {
    /// Fetches the pages from the known position to the newest entry.
    fn list(&self, get: GetResource<'_>, is_first_reading: bool) -> Result<Listing, HostCheckError> {
        let contains_newest_mark = |page: &Value| {
            self.marks.first().is_some_and(|mark| members(page).any(|entry| id_of(entry) == mark.id))
        };
        // If the log is listed oldest first, start at the page that was last at the previous reading,
        // provided that it still has the newest known entry.
        let mut path = self.page_path.clone();
        let mut last_page = None;
        if !path.is_empty() && path != self.entries_path {
            last_page = get(&path).ok().flatten().filter(contains_newest_mark);
        }
        let is_from_last_page = last_page.is_some();
        let mut page = match last_page {
            Some(page) => page,
            None => {
                path.clone_from(&self.entries_path);
                get_required(get, &path)?
            }
        };
        let is_newest_first = !is_from_last_page && is_descending(&page);
        let total = field(&page, "Members@odata.count").as_u64();
        let mut listed: Vec<Value> = Vec::new();
        for pages in 1.. {
            listed.extend(members(&page).cloned());
            let has_enough =
                is_newest_first && (is_first_reading || contains_newest_mark(&page) || pages == MAX_PAGES);
            // Some services link to a further page from each page, even from an empty one.
            let is_last =
                members(&page).next().is_none() || total.is_some_and(|total| listed.len() as u64 >= total);
            if has_enough || is_last {
                break;
            }
            let next_link = field(&page, "Members@odata.nextLink").as_str().filter(|next| *next != path);
            let Some(next) = next_link.map(str::to_owned) else { break };
            if pages == MAX_PAGES {
                return Err("it is too long to be read. Clear it on the BMC's web page".to_owned().into());
            }
            page = get_required(get, &next)?;
            if members(&page).next().is_some() {
                path = next;
            }
        }
        if is_newest_first {
            path.clone_from(&self.entries_path);
        } else {
            listed.reverse();
        }
        Ok(Listing { total: total.unwrap_or(listed.len() as u64), newest_first: listed, page_path: path })
    }

    /// Records the findings of the entries that are newer than the position, and moves the position to the
    /// end.
    fn advance(
        &mut self,
        listing: Listing,
        get: GetResource<'_>,
        is_first_reading: bool,
    ) -> Result<(), HostCheckError> {
        let limit = if is_first_reading { MAX_MARKS } else { usize::MAX };
        let mut new_entries = Vec::new();
        let mut links_left = MAX_LINKS;
        let mut has_reached_mark = false;
        for mut entry in listing.newest_first.into_iter().take(limit) {
            let is_only_link = field(&entry, "Id").is_null() && field(&entry, "Message").is_null();
            if is_only_link && let Some(path) = link(&entry) {
                if links_left == 0 {
                    break;
                }
                links_left -= 1;
                entry = get_required(get, path)?;
            }
            has_reached_mark = self.marks.contains(&EntryMark::from_entry(&entry));
            if has_reached_mark {
                break;
            }
            new_entries.push(entry);
        }
        let marks: Vec<EntryMark> = new_entries.iter().take(MAX_MARKS).map(EntryMark::from_entry).collect();
        if !has_reached_mark
            && let Some(index) = new_entries.iter().position(|entry| self.is_renumbered_mark(entry))
        {
            new_entries.truncate(index);
        }
        if !is_first_reading {
            for finding in new_entries.iter().rev().filter_map(meaning::finding) {
                self.findings.retain(|known| known.id != finding.id);
                self.findings.push(finding);
            }
        }
        self.marks.splice(0..0, marks);
        self.marks.truncate(MAX_MARKS);
        self.page_path = listing.page_path;
        Ok(())
    }

    /// Whether `entry` has been read before under another ID. Some circular logs renumber their entries
    /// whenever they drop the oldest one.
    fn is_renumbered_mark(&self, entry: &Value) -> bool {
        let EntryMark { created, message, repeats, .. } = EntryMark::from_entry(entry);
        created.as_str() >= FIRST_VALID_YEAR
            && self
                .marks
                .iter()
                .any(|mark| mark.created == created && mark.message == message && mark.repeats == repeats)
    }
}

impl EntryMark {
    fn from_entry(entry: &Value) -> Self {
        Self {
            id: id_of(entry),
            created: sanitize_device_text(text(entry, "Created")),
            message: sanitize_device_text(text(entry, "Message")),
            repeats: repeat_count(entry),
        }
    }
}

/// Finds the log with the hardware events. The logs of the system are preferred to those of its BMC with the
/// same name.
fn find_service(system_path: &str, get: GetResource<'_>) -> Result<Option<LogService>, HostCheckError> {
    let system = get(system_path)?.unwrap_or_default();
    let manager = entries(field(field(&system, "Links"), "ManagedBy")).next().unwrap_or(&Value::Null);
    let manager = follow(get, manager)?;
    let mut logs = Vec::new();
    for owner in [&system, &manager] {
        logs.extend(members(&follow(get, field(owner, "LogServices"))?).cloned());
    }
    for name in LOG_NAMES {
        // The name can occur twice: once for the system, and once for the BMC.
        for log in logs.iter().filter(|log| id_of(log).eq_ignore_ascii_case(name)).take(2) {
            let log = follow(get, log)?;
            let Some(entries_path) = link(field(&log, "Entries")) else { continue };
            if field(&log, "ServiceEnabled") == false {
                continue;
            }
            let stops_when_full = text(&log, "OverWritePolicy").eq_ignore_ascii_case("NeverOverWrites");
            let capacity =
                field(&log, "MaxNumberOfRecords").as_u64().filter(|limit| stops_when_full && *limit > 0);
            return Ok(Some(LogService { entries_path: entries_path.to_owned(), capacity }));
        }
    }
    Ok(None)
}

/// Whether a page begins with its newest entry. The ids decide if they are numbers, because a clock can go
/// back.
fn is_descending(page: &Value) -> bool {
    let mut descending_minus_ascending = 0;
    for (entry, next) in members(page).zip(members(page).skip(1)) {
        let order = match (id_of(entry).parse::<u64>(), id_of(next).parse::<u64>()) {
            (Ok(id), Ok(next_id)) => id.cmp(&next_id),
            _ => text(entry, "Created").cmp(text(next, "Created")),
        };
        descending_minus_ascending += match order {
            Ordering::Greater => 1,
            Ordering::Equal => 0,
            Ordering::Less => -1,
        };
    }
    descending_minus_ascending > 0
}

fn members(collection: &Value) -> impl Iterator<Item = &Value> {
    entries(field(collection, "Members"))
}

fn text<'a>(resource: &'a Value, name: &str) -> &'a str {
    field(resource, name).as_str().unwrap_or_default()
}

fn hpe_field<'a>(entry: &'a Value, name: &str) -> &'a Value {
    let oem = field(entry, "Oem");
    let vendor = if field(oem, "Hpe").is_null() { "Hp" } else { "Hpe" };
    field(field(oem, vendor), name)
}

/// Returns how often the event has recurred. HPE increments a counter in the existing entry instead of adding
/// a new one.
fn repeat_count(entry: &Value) -> u64 {
    hpe_field(entry, "Count").as_u64().unwrap_or(0).saturating_sub(1)
}

fn link(resource: &Value) -> Option<&str> {
    field(resource, "@odata.id").as_str()
}

/// The ID of a resource. For a bare link, this is the last segment of its path.
fn id_of(resource: &Value) -> String {
    let last_segment = || link(resource)?.trim_end_matches('/').rsplit('/').next();
    sanitize_device_text(field(resource, "Id").as_str().or_else(last_segment).unwrap_or_default())
}

fn follow(get: GetResource<'_>, resource: &Value) -> Result<Value, HostCheckError> {
    match link(resource) {
        Some(path) => Ok(get(path)?.unwrap_or_default()),
        None => Ok(Value::Null),
    }
}

fn get_required(get: GetResource<'_>, path: &str) -> Result<Value, HostCheckError> {
    get(path)?.ok_or_else(|| format!("{} does not exist", sanitize_device_text(path)).into())
}
