//! Tests the log reader against a fake Redfish service. The messages are modelled on the vendors' guides, and
//! are not recordings.

use serde_json::json;

use super::*;

const UNCORRECTABLE: &str = "Multi-bit memory errors detected on a memory device at location DIMM_A1.";
const CORRECTED: &str = "Correctable memory error rate exceeded for DIMM_B2.";
const HARMLESS: &str = "The chassis is closed while the power is off.";
const PAGE_SIZE: usize = 5;

#[derive(Default)]
struct FakeService {
    is_newest_first: bool,
    lists_only_links: bool,
    policy: &'static str,
    is_broken: bool,
    entries: Vec<Value>,
    seconds: u32,
    log: RedfishLog,
    requests: usize,
}

impl FakeService {
    fn add(&mut self, message: &str, times: usize) {
        for _ in 0..times {
            self.seconds += 1;
            let created = format!("2026-01-01T00:{:02}:{:02}Z", self.seconds / 60, self.seconds % 60);
            self.entries.push(json!({ "Created": created, "Message": message, "Severity": "Critical" }));
        }
    }

    /// Returns the resource at `path`. Entries are always numbered from 1, so removing the oldest ones
    /// renumbers the rest.
    fn answer(&self, path: &str) -> Option<Value> {
        let entry = |index: usize| {
            let mut entry = self.entries[index].clone();
            entry["Id"] = (index + 1).to_string().into();
            entry
        };
        if let Some(id) = path.strip_prefix("/entries/") {
            return Some(entry(id.parse::<usize>().unwrap() - 1));
        }
        if let Some(query) = path.strip_prefix("/entries") {
            let skip = query.strip_prefix("?$skip=").map_or(0, |skip| skip.parse().unwrap());
            let mut order: Vec<usize> = (0..self.entries.len()).collect();
            if self.is_newest_first {
                order.reverse();
            }
            let member = |index: usize| {
                if self.lists_only_links {
                    json!({ "@odata.id": format!("/entries/{}", index + 1) })
                } else {
                    entry(index)
                }
            };
            let members: Vec<Value> = order.into_iter().skip(skip).take(PAGE_SIZE).map(member).collect();
            let mut page = json!({ "Members": members, "Members@odata.count": self.entries.len() });
            if skip + PAGE_SIZE < self.entries.len() {
                page["Members@odata.nextLink"] = format!("/entries?$skip={}", skip + PAGE_SIZE).into();
            }
            return Some(page);
        }
        Some(match path {
            "/system" => json!({ "Links": { "ManagedBy": [{ "@odata.id": "/bmc" }] } }),
            "/bmc" => json!({ "LogServices": { "@odata.id": "/logs" } }),
            "/logs" => json!({ "Members": [{ "@odata.id": "/logs/Audit" }, { "@odata.id": "/logs/Sel" }] }),
            "/logs/Sel" => {
                json!({ "Entries": { "@odata.id": "/entries" }, "OverWritePolicy": self.policy, "MaxNumberOfRecords": 10 })
            }
            _ => return None,
        })
    }

    fn read(&mut self) -> String {
        let mut log = std::mem::take(&mut self.log);
        let mut requests = 0;
        let parts = log.read("/system", &mut |path| {
            requests += 1;
            if self.is_broken { Err("no answer".to_owned().into()) } else { Ok(self.answer(path)) }
        });
        self.log = log;
        self.requests = requests;
        crate::format_states(&parts.into_iter().map(|part| part.reading).collect::<Vec<_>>())
    }

    fn reboot(&mut self) {
        let stored = serde_json::to_string(&self.log.position).unwrap();
        self.log = RedfishLog { position: serde_json::from_str(&stored).unwrap(), ..RedfishLog::default() };
    }
}

#[test]
fn only_new_entries_are_reported_in_any_listing_format() {
    for (is_newest_first, lists_only_links) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut service = FakeService { is_newest_first, lists_only_links, ..FakeService::default() };
        service.add(UNCORRECTABLE, 12);
        assert_eq!([service.read(), service.read()], ["event-log ok"; 2]);
        assert_eq!(service.requests, 1 + usize::from(lists_only_links));

        service.entries.pop();
        assert_eq!(service.read(), "event-log ok", "an operator has deleted the newest entry");
        service.add(HARMLESS, 2);
        service.entries.drain(..2);
        assert_eq!(service.read(), "event-log ok", "the log has renumbered its entries");

        service.add(CORRECTED, 1);
        service.add(HARMLESS, 11);
        service.reboot();
        assert_eq!(service.read(), "event-log ok, event-12.0 warning");

        service.entries.clear();
        service.add(UNCORRECTABLE, 1);
        assert_eq!(service.read(), "event-log ok, event-12.0 warning, event-12.1 failing");
    }
}

#[test]
fn entries_are_not_lost_while_the_log_is_unreadable() {
    let mut service = FakeService::default();
    service.read();
    service.add(UNCORRECTABLE, 1);
    service.is_broken = true;
    assert_eq!(service.read(), "event-log not checked");
    service.is_broken = false;
    for _ in 0..SKIPPED_ROUNDS_AFTER_FAILURE {
        assert_eq!(service.read(), "event-log not checked");
        assert!(service.requests == 0 && !service.log.is_at_end());
    }
    assert_eq!(service.read(), "event-log ok, event-12.1 failing");
}

#[test]
fn increased_hpe_repeat_count_is_a_new_finding() {
    let mut service = FakeService::default();
    service.add(UNCORRECTABLE, 1);
    service.entries[0]["Oem"] = json!({ "Hpe": { "Count": 1 } });
    assert_eq!(service.read(), "event-log ok");
    let mut keys = Vec::new();
    for count in [2, 3] {
        service.entries[0]["Oem"]["Hpe"]["Count"] = count.into();
        assert_eq!(service.read(), "event-log ok, event-12.1 failing");
        keys.push(service.log.position.as_ref().unwrap().findings[0].finding_key.clone());
    }
    assert_ne!(keys[0], keys[1]);
}

#[test]
fn a_full_log_is_a_finding_only_if_it_does_not_wrap() {
    for (policy, expected) in [("NeverOverWrites", "event-log warning"), ("WrapsWhenFull", "event-log ok")] {
        let mut service = FakeService { policy, ..FakeService::default() };
        service.add(HARMLESS, 10);
        assert_eq!(service.read(), expected);
    }
}

#[test]
fn entries_are_classified_by_their_keywords() {
    for (severity, message, expected) in [
        ("Critical", "Uncorrectable Memory Error (Processor 1, DIMM 8)", "event-12.1 failing"),
        ("Warning", "Corrected Memory Error threshold exceeded (Processor 1, DIMM 8)", "event-12.0 warning"),
        ("Warning", "Correctable ECC @ DIMMA1(CPU1)", "event-12.0 warning"),
        ("Critical", "Mem ECC Warning: transition to critical", "event-12.7.2 fault"),
        ("Critical", "Uncorrectable Machine Check Exception (Processor 2)", "event-7.11 failing"),
        ("Critical", "CPU1 has an internal error (IERR).", "event-7.0 failing"),
        ("Critical", "A bus fatal error was detected on a component at slot 3.", "event-19.10 fault"),
        ("Critical", "Uncorrectable PCI Express Error Detected. Slot 1", "event-19.8 fault"),
        ("Critical", "A fatal IO error detected on a component at slot 3.", "event-19.10 fault"),
        ("Critical", "Unrecoverable I/O Error has occurred.", "event-19.8 fault"),
        ("Critical", "Memory mirror redundancy is lost.", "event-12.11.1 fault"),
        ("Critical", "CPU 1 has failed the built-in self-test.", "event-7.2 fault"),
        ("Critical", "Uncorrectable error of DIMM 3; recovered by a restart", "event-12.1 failing"),
        ("Warning", "An uncorrectable memory error was repaired.", ""),
        ("Critical", "Smart Array: uncorrectable ECC memory error in the cache", ""),
        ("Critical", "I/O error on drive 2", ""),
        ("Critical", "Uncorrectable ECC - Deasserted", ""),
        ("OK", "The system has recovered from an uncorrectable memory error.", ""),
        ("OK", "Memory test found no uncorrectable error.", ""),
        ("Critical", "Uncorrectable ECC error in the cache memory of the RAID controller.", ""),
        ("Critical", "CPU 1 temperature is greater than the upper critical threshold.", ""),
        ("Critical", "The power input for power supply 2 is lost.", ""),
        ("Warning", "The memory configuration has changed.", ""),
    ] {
        let finding = meaning::finding(&json!({ "Id": "1", "Severity": severity, "Message": message }));
        assert_eq!(crate::format_states(finding.as_slice()), expected, "{message}");
    }
    let coded = json!({ "Id": "1", "EntryType": "SEL", "SensorType": "Memory", "MessageId": "0x6FA10001" });
    assert_eq!(crate::format_states(meaning::finding(&coded).as_slice()), "event-12.1 failing");
}
