//! Checks that the configuration examples in the manual are valid.
//!
//! Most examples are fragments. Each is merged into a base configuration in every plausible way, and passes
//! if at least one of the results loads.

use std::fs;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::*;

/// The base configuration, with the hosts, workloads and devices that the examples refer to.
const BASE: &str = r#"
cluster = { name = "x", keys = [ { id = 1, file = "/k" } ] }
timing = { fence_delay = "10s" }
witness = { broker = "mqtt://10.0.0.9", keys = [ { id = 1, file = "/w" } ] }
host = [
  { id = 0, name = "a", machine = "00000001-0000-0000-0000-000000000001", links = ["10.77.1.1:7411"] },
  { id = 1, name = "b", machine = "00000001-0000-0000-0000-000000000002", links = ["10.77.1.2:7411"] },
]
storage = [ { name = "images", path = "/srv/images", luns = ["naa.6001405123456789"] } ]
workload = [
  { id = 20, name = "web", hosts = ["a", "b"], systemd = "base.service" },
  { id = 21, name = "shop", hosts = ["a", "b"], postgres = "15/main" },
  { id = 22, name = "erp", hosts = ["a", "b"], libvirt = { domain = "erp" } },
  { id = 23, name = "vm", hosts = ["a", "b"], libvirt = { domain = "vm" } },
]
device = [
  { name = "bmc-a", kind = "ipmi", fences = "a", address = "10.77.1.101:623", user = "u", password = { file = "/p" }, guid = "a123456789abcdefa123456789abcde1" },
  { name = "lun-a", kind = "lun", fences = "a", level = 2, storage = ["images"], target = "lio", iqn = "iqn.2026-01.example:store", initiator = "iqn.2026-01.example:a", ssh = "root@10.0.0.9", identity = "/i", known_hosts = "/h" },
]
probe = [ { name = "ready", kind = "http", url = "http://10.0.0.9/" } ]
"#;

/// Additions to [`BASE`] that some examples need, but that would conflict with other examples.
const ADDITIONS: [&str; 2] = [
    r#"
telemetry = { broker = "mqtt://10.0.0.9" }
backup = [ { name = "shop", workload = "shop", pgbackrest = { repository = "/mnt/shop", password = { file = "/p" } } } ]
operator = [
  { name = "anna", key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f" },
  { name = "ben", key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4g" },
]
"#,
    r#"host = [ { name = "a", site = "north" }, { name = "b", site = "south" } ]"#,
];

#[expect(clippy::disallowed_methods, reason = "a failure fails the test")]
fn pages() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let folders = ["guide", "how-to", "reference"].map(|name| root.join("agent/manual").join(name));
    let files = folders.iter().flat_map(|folder| fs::read_dir(folder).unwrap());
    let files = files.map(|entry| entry.unwrap().path()).chain([root.join("README.md")]);
    files.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

fn toml_blocks(page: &str) -> impl Iterator<Item = &str> {
    page.split("```toml\n").skip(1).map(|rest| rest.split_once("```").unwrap().0)
}

/// Merges `example` into `file`. In a list of tables, an entry with an `id` replaces the entry with the same
/// `name`, and an entry without an `id` adds its settings to it.
fn merge(file: &mut Table, example: Table) {
    for (key, new) in example {
        match (file.get_mut(&key), new) {
            (Some(Value::Table(table)), Value::Table(new)) => table.extend(new),
            (Some(Value::Array(entries)), Value::Array(new)) => {
                for new in new {
                    match entries.iter_mut().find(|entry| entry.get("name") == new.get("name")) {
                        Some(entry) if new.get("id").is_some() => *entry = new,
                        Some(entry) => entry.as_table_mut().unwrap().extend(new.as_table().unwrap().clone()),
                        None => entries.push(new),
                    }
                }
            }
            (_, new) => drop(file.insert(key, new)),
        }
    }
}

/// Parses `file` as strictly as `palisade check config` does, which also rejects settings that the agent only
/// tolerates for compatibility (hazards).
pub(super) fn load(file: &Table) -> Result<Cluster, String> {
    let cluster = Cluster::parse(&toml_lines(file).join("\n"), "").map_err(|error| error.to_string())?;
    let hazard = cluster.hazards.first().map(|hazard| hazard.error().to_string());
    match hazard {
        Some(error) => Err(error),
        None => Ok(cluster),
    }
}

fn toml_lines(table: &Table) -> Vec<String> {
    table.iter().map(|(key, value)| format!("{key} = {}", to_inline_toml(value))).collect()
}

fn to_inline_toml(value: &Value) -> String {
    match value {
        Value::Table(table) => format!("{{ {} }}", toml_lines(table).join(", ")),
        Value::Array(values) => {
            format!("[{}]", values.iter().map(to_inline_toml).collect::<Vec<_>>().join(", "))
        }
        Value::String(_) | Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => {
            serde_json::to_string(value).unwrap()
        }
    }
}

pub(super) fn merged_with(file: &Table, example: &str) -> Table {
    let mut file = file.clone();
    merge(&mut file, example.parse().unwrap_or_else(|error| panic!("{example}: {error}")));
    file
}

/// Returns every file that results from adding the settings `example` to one table with this header, either
/// as they are or in place of one existing setting.
fn files_with_settings(file: &Table, header: &str, example: &Table) -> Vec<Table> {
    let name = header.trim_matches(['[', ']']);
    let mut file = file.clone();
    let Some(Value::Array(entries)) = file.get(name) else {
        merge(&mut file, Table::from_iter([(name.to_owned(), Value::Table(example.clone()))]));
        return vec![file];
    };
    let mut files = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        for replaced in [""].into_iter().chain(entry.as_table().unwrap().keys().map(String::as_str)) {
            let mut file = file.clone();
            let entry = file[name][index].as_table_mut().unwrap();
            entry.remove(replaced);
            entry.extend(example.clone());
            files.push(file);
        }
    }
    files
}

/// Returns the error of each file, or `None` if at least one file loads.
fn errors_if_none_loads(files: &[Table]) -> Option<Vec<String>> {
    files.iter().map(|file| load(file).err()).collect()
}

/// Returns the files that `example` could be meant to produce. An example is a whole file, whole tables to
/// add to one of the `earlier` files, or single settings for one of their tables.
fn candidate_files(example: &str, earlier: &[Table]) -> Vec<Table> {
    let is_parts = example.trim_start().starts_with('{');
    let example = if is_parts { format!("parts = [\n{example}]") } else { example.to_owned() };
    let table = merged_with(&Table::new(), &example);
    if example.lines().find(|line| !line.starts_with('#')).unwrap().starts_with('[') {
        return earlier.iter().map(|file| merged_with(file, &example)).chain([table]).collect();
    }
    let headers = reference::tables_with_setting(table.keys().next().unwrap());
    earlier
        .iter()
        .flat_map(|file| headers.iter().flat_map(|header| files_with_settings(file, header, &table)))
        .collect()
}

#[test]
fn every_example_of_the_manual_loads() {
    let mut count = 0;
    let mut failures = Vec::new();
    for (path, page) in pages() {
        let base = merged_with(&Table::new(), BASE);
        let mut earlier = vec![base.clone()];
        earlier.extend(ADDITIONS.map(|addition| merged_with(&base, addition)));
        for example in toml_blocks(&page) {
            count += 1;
            let files = candidate_files(example, &earlier);
            if let Some(errors) = errors_if_none_loads(&files) {
                failures.push(format!("{}:\n{example}{:?}", path.display(), errors.first()));
            }
            earlier.extend(files.into_iter().find(|file| load(file).is_ok()));
        }
    }
    assert!(count > 50 && failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Checks inline settings such as `budget = 2`. If the sentence mentions table headers, the setting must be
/// valid in one of those tables.
#[test]
fn every_inline_setting_in_the_manual_loads() {
    let pages = pages();
    let base = merged_with(&Table::new(), BASE);
    let examples = pages.iter().flat_map(|(_, page)| toml_blocks(page));
    let examples = examples.flat_map(|example| {
        candidate_files(example, std::slice::from_ref(&base)).into_iter().find(|file| load(file).is_ok())
    });
    let files: Vec<Table> = [base.clone()].into_iter().chain(examples).collect();
    let mut count = 0;
    let mut failures = Vec::new();
    for (path, page) in pages.iter().filter(|(path, _)| !path.ends_with("settings.md")) {
        let prose = page.split("```").step_by(2).collect::<String>().replace(".\n", ". ");
        for sentence in prose.split(". ").flat_map(|text| text.split('|')) {
            let spans: Vec<&str> = sentence.split('`').skip(1).step_by(2).collect();
            let is_header = |span: &&str| reference::tables().any(|table| table.header == *span);
            let mentioned_headers: Vec<&str> = spans.iter().copied().filter(is_header).collect();
            for span in &spans {
                let Some((key, _)) = span.split_once(" = ") else { continue };
                let mut headers = reference::tables_with_setting(key);
                // A key without a table belongs to another program, or is nested in a setting.
                let has_placeholder = span.contains("NAME") || span.contains("HOST") || span.contains("...");
                if headers.is_empty() || has_placeholder {
                    continue;
                }
                count += 1;
                headers.retain(|header| mentioned_headers.is_empty() || mentioned_headers.contains(header));
                let setting = merged_with(&Table::new(), span);
                let mut candidates = files.iter().flat_map(|file| {
                    headers.iter().flat_map(|header| files_with_settings(file, header, &setting))
                });
                if !candidates.any(|file| load(&file).is_ok()) {
                    failures.push(format!("{}: `{span}` in {headers:?}", path.display()));
                }
            }
        }
    }
    assert!(count > 30 && failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn watchdog_examples_have_the_expected_reset_bounds() {
    let page = include_str!("../../../manual/reference/watchdogs.md");
    let bound_ms = |example: &str| {
        let cluster = load(&merged_with(&merged_with(&Table::new(), BASE), example)).unwrap();
        let watchdog = cluster.watchdog.as_ref().unwrap();
        watchdog.short_reset_bound(watchdog.short_timeout().unwrap(), &cluster.timing).0
            + cluster.watchdog_grace().0
    };
    let with_one_second_timeout =
        |example: &str| example.replace("device_timeout = \"3s\"", "device_timeout = \"1s\"");
    let bounds: Vec<_> = toml_blocks(page)
        .map(|example| (bound_ms(example), bound_ms(&with_one_second_timeout(example))))
        .collect();
    assert_eq!(bounds, [(11_656, 7616), (12_565, 8525)]);
}
