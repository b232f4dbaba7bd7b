//! Tests that common spellings of durations, sizes and days are accepted, and that the hint in an error tells
//! the user what to write instead. `geheim` (German for "secret") is a password that must never appear in a
//! message.

use super::*;

const BACKUP: &str = "[[backup]]\nname = \"db\"\nworkload = \"db\"\n\
    restic = { repository = \"/mnt/b\", paths = [\"/srv\"], password = { file = \"/p\" } }\n";
const NOTIFY: &str = "[[notify]]\nname = \"night\"\nmail = [\"root\"]\n";
const DRILLS: &str = "[drills]\nhours = \"02:00-04:00\"\n";
const PLAN: &str = "[[plan]]\nname = \"p\"\n";
const WORKLOAD: &str =
    "[[workload]]\nid = 20\nname = \"w\"\nhosts = [\"a\", \"b\"]\nsystemd = \"w.service\"\n";

fn parse_with(table: &str, line: &str) -> Result<Cluster, ConfigError> {
    Cluster::parse(&format!("{VALID_CONFIG}{table}{line}\n"), "f")
}

fn parse_valid(table: &str, line: &str) -> Cluster {
    let cluster = parse_with(table, line).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(cluster.hazards, [], "{line}");
    cluster
}

#[test]
fn common_spellings_of_times_sizes_and_days_are_accepted() {
    for (table, written, canonical) in [
        (BACKUP, "every = \"1 week\"", "every = \"7d\""),
        (BACKUP, "every = \"2W\"", "every = \"14d\""),
        (BACKUP, "every = \"1 hr 30 mins\"", "every = \"90min\""),
        (BACKUP, "every = \"30m\"", "every = \"30min\""),
        (BACKUP, "prove = { space = \"2TiB\" }", "prove = { space = \"2048GiB\" }"),
        (BACKUP, "at = [\"2:00\"]", "at = \"02:00\""),
        (DRILLS, "every = \"13 weeks\"", "every = \"91d\""),
        (DRILLS, "days = [\"Monday\", \"SATURDAY\"]", "days = [\"mon\", \"sat\"]"),
        ("[drills]\n", "hours = \"2:00 to 4:00\"", "hours = \"02:00-04:00\""),
    ] {
        assert_eq!(parse_valid(table, written), parse_valid(table, canonical), "{written}");
    }
}

#[test]
fn hints_suggest_the_intended_setting() {
    let mut failures = Vec::new();
    for (table, line, hint) in [
        (NOTIFY, "repeat = \"15\"", "such as \"15min\""),
        (NOTIFY, "repeat = 15", "such as repeat = \"15min\""),
        (NOTIFY, "repeat = false", "such as repeat = \"1h\""),
        (NOTIFY, "repeat = \"off\"", "write \"never\""),
        (NOTIFY, "repeat = \"1.5h\"", "write \"90min\""),
        (NOTIFY, "every = \"1h\"", "write `repeat`"),
        (NOTIFY, "url = \"https://chat.lan/x\"", "move it into `webhook`"),
        (NOTIFY, "colour = \"red\"", "valid settings here are: name, mail"),
        (DRILLS, "every = 30", "such as every = \"30d\""),
        (DRILLS, "every = \"3 months\"", "write \"90d\""),
        (DRILLS, "every = \"3M\"", "write \"3min\" for minutes, or \"90d\" for months"),
        (DRILLS, "every = \"quarterly\"", "write \"90d\""),
        ("[reminders]\n", "keys = \"1y\"", "write \"365d\""),
        (BACKUP, "every = \"daily\"", "write \"1d\""),
        (BACKUP, "every = \"3 months\"", "write a time from \"1min\" to \"31d\""),
        (BACKUP, "every = \"24\"", "such as \"24min\" or \"24h\""),
        (BACKUP, "every = \"0 2 * * *\"", "such as at = \"02:00\""),
        (BACKUP, "at = 2", "such as at = \"02:00\""),
        (DRILLS, "days = [\"Mon-Wed\"]", "a separate string: \"mon\", \"tue\", \"wed\""),
        (BACKUP, "keep = { days = 30 }", "write `daily`"),
        (BACKUP, "pre = [\"/bin/true\"]", "write `before`"),
        (PLAN, "steps = [ { run = [\"/x\"], timeout = 10 } ]", "such as \"10min\""),
        (BACKUP, "every = 3600", "such as every = \"3600s\""),
        (BACKUP, "prove = { every = 7 }", "such as \"7d\""),
        (BACKUP, "prove = false", "write prove = { every = \"never\" }"),
        (BACKUP, "prove = { space = 20 }", "such as \"20GiB\""),
        (BACKUP, "prove = { space = \"2TB\" }", "write \"2TiB\""),
        (BACKUP, "prove = { space = \"500 GB\" }", "write \"500GiB\""),
        (BACKUP, "prove = { space = \"1.5TiB\" }", "write \"1536GiB\""),
        (BACKUP, "bandwidth = \"100Mbit\"", "write \"12208KiB\""),
        (BACKUP, "prove = { space = \"20KB\" }", "fix: write a whole number"),
        (BACKUP, "password = { file = \"/p\" }", "fix: move it into `restic`"),
        (BACKUP, "path = \"/srv\"", "did you mean `paths` in `restic`?"),
        (BACKUP, "daily = 7", "move it into `keep`"),
        (BACKUP, "check = [\"/bin/true\"]", "move it into `prove`"),
        (BACKUP, "hours = \"02:00-04:00\"", "write `at`"),
        (BACKUP, "second = { repository = \"/x\", every = \"1h\" }", "directly below [[backup]]"),
        (BACKUP, "[backup.prove]\nkeep = { last = 1 }", "directly below [[backup]]"),
        (WORKLOAD, "check = { url = \"http://10.0.0.1/\" }", "write `http`"),
        (WORKLOAD, "check = { http = \"HTTPS://10.0.0.1/\" }", "write \"https://10.0.0.1/\""),
        (WORKLOAD, "check = { http = \"10.0.0.1/x\" }", "write \"http://10.0.0.1/x\""),
        (WORKLOAD, "check = { tcp = \"10.0.0.1:1\", every = \"5\" }", "such as \"5s\""),
        (PLAN, "steps = [\"stop db\"]", "write { stop = \"db\" }"),
        (PLAN, "steps = [\"move db to b\"]", "write { move = \"db\", to = \"b\" }"),
        (PLAN, "steps = [\"/bin/x --password geheim\"]", "such as { stop = \"shop\" }"),
        (PLAN, "steps = [ { restart = \"db\" } ]", "write two steps, `stop` and then `start`"),
        (PLAN, "steps = [ { command = [\"/bin/true\"] } ]", "write `run`"),
        (PLAN, "stop = \"db\"", "move it into `steps`"),
        ("[[site]]\n", "name = \"north\"", "write site = \"north\" in each [[host]]"),
    ] {
        let error_text = parse_with(table, line).err().map(|error| error.to_string()).unwrap_or_default();
        if !error_text.contains(hint) || error_text.contains("geheim") || error_text.contains("invalid type")
        {
            failures.push(format!("{line}: no {hint} in\n{error_text}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
fn unknown_site_hint_suggests_existing_sites() {
    let text = VALID_CONFIG
        .replace("name = \"a\"\n", "name = \"a\"\nsite = \"north\"\n")
        .replace("name = \"b\"\n", "name = \"b\"\nsite = \"south\"\n")
        .replace("name = \"c\"\n", "name = \"c\"\nsite = \"south\"\n");
    for (written, hint) in
        [("North", "fix: did you mean `north`?"), ("west", "fix: write one of: north, south")]
    {
        let text = text.replace("[timing]", &format!("preferred_site = \"{written}\"\n[timing]"));
        let error_text = Cluster::parse(&text, "f").unwrap_err().to_string();
        assert!(error_text.ends_with(hint), "{error_text}");
    }
}

/// An earlier release accepted these settings, so they are hazards: an agent still starts with them, but
/// `check config` and a reload reject them.
#[test]
fn ambiguous_units_and_passwords_in_checks_are_hazards() {
    let check = |connection: &str| format!("check = {{ postgres = \"{connection}\" }}");
    for (table, line, expected) in [
        (DRILLS, "every = \"3m\"".to_owned(), "`3m` is 3 minutes"),
        ("[reminders]\n", "keys = \"12m\"".to_owned(), "`12m` is 12 minutes"),
        (BACKUP, "prove = { every = \"1 m\" }".to_owned(), "`1 m` is 1 minute"),
        (WORKLOAD, check("host=db password=geheim"), "contains a password"),
        (WORKLOAD, check("host=db password = 'geheim'"), "contains a password"),
        (WORKLOAD, check("postgresql://check:geheim@db/shop"), "contains a password"),
        (WORKLOAD, check("postgresql://db/shop?user=check&password=geheim"), "contains a password"),
    ] {
        let hazards = parse_with(table, &line).unwrap().hazards;
        let [hazard] = hazards.as_slice() else { panic!("{line}: {hazards:?}") };
        let error_text = hazard.error().to_string();
        assert!(
            hazard.blocks_nothing() && error_text.contains(expected) && !error_text.contains("geheim"),
            "{error_text}"
        );
    }
    for connection in
        ["postgresql://check@db:5432/shop", "host=db passfile=/root/password", "dbname=password"]
    {
        parse_valid(WORKLOAD, &check(connection));
    }
    parse_valid(DRILLS, "every = \"3min\"\nannounce = \"10m\"");
}

#[test]
fn replication_slower_than_max_loss_gets_a_warning() {
    let has_warning = |max_loss: &str| {
        let copy = "copy = { folder = \"/tank\", every = \"1min\", promote = [\"/x\"], follow = [\"/x\"], stop = [\"/x\"], state = [\"/x\"] }";
        let cluster = parse_valid(
            &WORKLOAD.replace("systemd = \"w.service\"", copy),
            &format!("max_loss = \"{max_loss}\""),
        );
        cluster.warnings().iter().any(|warning| warning.contains("is replicated only every minute"))
    };
    assert_eq!(["10s", "1min", "5min", "0s"].map(has_warning), [true, true, false, false]);
}

#[test]
fn error_reports_the_first_of_many_unknown_keys() {
    let keys: Vec<String> = (0..60_000).rev().map(|number| format!("k{number}=1")).collect();
    for header in ["", "[cluster]\n"] {
        let error = crate::Cluster::parse(&format!("{header}{}", keys.join("\n")), "t").unwrap_err();
        assert!(error.to_string().contains("`k59999`"), "{error}");
    }
}
