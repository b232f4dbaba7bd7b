//! The expected behaviour of each default that is prose, or that depends on other settings.
//!
//! The table under test is always the first of its list, so conditions look at index 0.

use super::Entry;
use crate::{
    Cluster, DeviceKind, HypervisorTransport, NotifyTransport, ProbeKind, Schedule, SnmpLogin, WebhookFormat,
    device, part, probe,
};

const FAST: &str = "[cluster]; profile = 'fast'";
const WAN: &str = "[cluster]; profile = 'wan'";
const WATCHDOG: &str = "[watchdog]; device = '/dev/watchdog0'; runs_while_frozen = true";
const TWO_LINKS: &str = "[[host]]; name = 'a'; links = ['10.0.0.1:7411', '10.0.1.1:7411']; \
                         [[host]]; name = 'b'; links = ['10.0.0.2:7411', '10.0.1.2:7411']";
const TWO_SITES: &str = "[[host]]; name = 'a'; site = 'north'; [[host]]; name = 'b'; site = 'south'";
const PLAIN_BROKER: &str = "broker = 'mqtt://10.0.0.9'";
const TLS_BROKER: &str = "broker = 'mqtts://broker.lan'; ca = '/ca'";
const SNMP_V2: &str = "community = { file = '/c' }";
const SNMP_V3: &str = "user = 'u'; auth_password = { file = '/a' }; priv_password = { file = '/p' }";
const SERVICE: &str = "systemd = 'db.service'";
const DATABASE: &str = "postgres = '15/main'";
const RESTIC: &str =
    "workload = 'shop'; restic = { repository = '/r', paths = ['/srv'], password = { file = '/p' } }";
const MAIL: &str = "mail = ['root']";
const WEBHOOK: &str = "webhook = { url = 'https://chat.example.org/hook' }";
const PING: &str = "ping = { url = 'https://monitor.example.org/ping' }";
const DRILL_SCHEDULE: &str = "every = '30d'; hours = '02:00-04:00'";

/// The header, the setting, a phrase of its description, a context, and the text that replaces `DEFAULTS`.
pub(super) const IN_DESCRIPTIONS: &[(&str, &str, &str, &str, &str)] = &[
    (
        "[[workload]]",
        "check",
        "`every` (10s), fails after `timeout` (`every`, at most 10s), and `after` (3)",
        "systemd = 'db.service'; check = { tcp = '10.0.0.50:80', DEFAULTS }",
        "every = '10s', timeout = '10s', after = 3",
    ),
    (
        "[[workload]]",
        "libvirt",
        "`migrate_timeout` (2min:",
        "libvirt = { domain = 'vm', migrate = true, DEFAULTS }",
        "migrate_timeout = '2min'",
    ),
    (
        "[[workload]]",
        "compose",
        "\"docker\" (the default)",
        "compose = { file = '/compose.yaml', project = 'wiki', DEFAULTS }",
        "engine = 'docker'",
    ),
    (
        "[[workload]]",
        "postgres",
        "`hang_timeout` (by default 10s,",
        "postgres = { cluster = '15/main', DEFAULTS }",
        "hang_timeout = '10s'",
    ),
    (
        "[[backup]]",
        "pgbackrest",
        "`full_every` (default `7d`)",
        "workload = 'shop'; pgbackrest = { repository = '/r', DEFAULTS }",
        "full_every = '7d'",
    ),
    (
        "[[backup]]",
        "virtnbdbackup",
        "`full_every` (default `7d`)",
        "workload = 'guest'; virtnbdbackup = { repository = '/r', DEFAULTS }",
        "full_every = '7d'",
    ),
    (
        "[[backup]]",
        "prove",
        "`folder` (default `/var/lib/palisade-scratch`)",
        "workload = 'guest'; virtnbdbackup = { repository = '/r' }; prove = { every = '1d', DEFAULTS }",
        "folder = '/var/lib/palisade-scratch'",
    ),
    (
        "[[backup]]",
        "prove",
        "`boot_timeout` (default `5min`)",
        "workload = 'guest'; virtnbdbackup = { repository = '/r' }; prove = { every = '1d', DEFAULTS }",
        "boot_timeout = '5min'",
    ),
];

/// Returns what a section needs, besides its required settings, to be valid.
pub(super) fn minimal_context(section: &str) -> &'static str {
    match section {
        "witness" | "telemetry" => PLAIN_BROKER,
        "device.hypervisor" => "qmp = '/run/b.qmp'",
        "device.switch" => SNMP_V3,
        "device.nft" => "on = 'survivors'",
        "device.scsi" | "device.lun" => "storage = ['images']",
        "workload" => DATABASE,
        "backup" => RESTIC,
        "drills" => DRILL_SCHEDULE,
        "probe.storage" => "path = '/srv'",
        "probe.job" => "job = 'notify-night'; [[notify]]; name = 'night'; mail = ['root']",
        _ => "",
    }
}

pub(super) fn for_section(section: &str) -> Vec<Entry> {
    match section {
        "cluster" => cluster(),
        "timing" => timing(),
        "witness" => broker(
            |cluster| cluster.witness.as_ref().unwrap().broker.tls.as_ref().unwrap().client_cert_and_key.is_none(),
            |cluster| cluster.witness.as_ref().unwrap().login.is_none(),
        ),
        "telemetry" => broker(
            |cluster| cluster.telemetry.as_ref().unwrap().broker.tls.as_ref().unwrap().client_cert_and_key.is_none(),
            |cluster| cluster.telemetry.as_ref().unwrap().login.is_none(),
        ),
        "fencing" => vec![
            Entry::new("budget", "half of the hosts")
                .same_as("", "1")
                .same_as(&more_hosts(2), "2")
                .same_as(&more_hosts(3), "2"),
        ],
        "host" => vec![
            none("replication_address").holds("", |cluster| cluster.hosts[0].replication_address.is_none()),
            Entry::new("memory", "not counted").holds("", |cluster| cluster.hosts[0].workload_memory_bytes.is_none()),
            none("site").holds("", |cluster| cluster.hosts[0].site.is_none()),
        ],
        "device" => device(),
        "device.ipmi" => vec![
            none("kg").holds("", |cluster| matches!(device_kind(cluster), DeviceKind::Ipmi(bmc) if bmc.kg.is_none())),
            none("mac").holds("", |cluster| device_kind(cluster).uuid().is_some()),
        ],
        "device.redfish" => redfish(),
        "device.hypervisor" => hypervisor(),
        "device.switch" => switch(),
        "device.agent" => vec![none("options").same_as("", "{}"), none("secrets").same_as("", "{}")],
        "device.plug" => vec![none("password").holds("", |cluster| device_kind(cluster).secrets().is_empty())],
        "device.nft" => nft(),
        "storage" => vec![none("luns").same_as("", "[]")],
        "workload" => workload(),
        "backup" => backup(),
        "notify" => notify(),
        "drills" => drills(),
        "plan" => {
            vec![none("about").holds("steps = [{ stop = 'shop' }, { start = 'shop' }]", |cluster| {
                cluster.plans[0].description.is_empty()
            })]
        }
        "update" => vec![
            // The update job chooses the package manager.
            Entry::new("program", "apt or dnf").holds("", |cluster| cluster.update.update_command.is_none()),
            none("check").holds("", |cluster| cluster.update.check_command.is_none()),
        ],
        "reminders" => vec![
            Entry::new("keys", "no reminder").holds("", |cluster| cluster.reminders.max_key_age.is_none()),
            Entry::new("passwords", "no reminder").holds("", |cluster| cluster.reminders.max_password_age.is_none()),
        ],
        "probe" => probe(),
        "probe.storage" => vec![
            Entry::new("storage", "needed without `path`").required_with(""),
            Entry::new("path", "needed without `storage`").required_with(""),
        ],
        "probe.upsc" => vec![
            none("charge").holds(
                "",
                |cluster| matches!(&cluster.probes[0].kind, ProbeKind::Upsc(ups) if ups.min_charge_percent.is_none()),
            ),
            none("runtime").holds(
                "",
                |cluster| matches!(&cluster.probes[0].kind, ProbeKind::Upsc(ups) if ups.min_runtime.is_none()),
            ),
        ],
        "probe.capacity" => vec![Entry::new("disks", "/ and /var").same_as("", "['/', '/var']")],
        "orders" => vec![none("two_operators").same_as("", "[]")],
        _ => Vec::new(),
    }
}

fn none(setting: &'static str) -> Entry {
    Entry::new(setting, "none")
}

fn more_hosts(count: u8) -> String {
    let host = |id| {
        format!(
            "[[host]]; id = {id}; name = 'h{id}'; machine = '4c4c4544-0051-3510-8052-b4c04f4d313{id}'; \
             links = ['10.0.0.1{id}:7411']; "
        )
    };
    (2..2 + count).map(host).collect()
}

fn cluster() -> Vec<Entry> {
    let delay = "[timing]; fence_delay = '10s'";
    let isolation = "[[device]]; name = 'd'; kind = 'scsi'; fences = 'b'; storage = ['images']";
    vec![
        Entry::new("on_quorum_loss", "stop or keep")
            .same_as("", "'stop'")
            .same_as(delay, "'keep'")
            .same_as(&format!("{delay}; {WATCHDOG}"), "'stop'")
            .same_as(&format!("{delay}; {isolation}"), "'stop'"),
        none("preferred_site")
            .holds(TWO_SITES, |cluster| cluster.sites.iter().all(|site| !site.is_preferred)),
        none("web_url").holds("", |cluster| cluster.web_url.is_none()),
    ]
}

fn timing() -> Vec<Entry> {
    let by_profile = |entry: Entry, [default, fast, wan]: [&str; 3]| {
        entry.same_as("", default).same_as(FAST, fast).same_as(WAN, wan)
    };
    let redundant = format!("fence_delay = '10s'; {WATCHDOG}; {TWO_LINKS}");
    vec![
        by_profile(
            Entry::new("heartbeat", "200ms (fast: 50ms, wan: 250ms)"),
            ["'200ms'", "'50ms'", "'250ms'"],
        ),
        Entry::new("lease", "1s (fast: 250ms, wan: 2s)")
            .same_as("", "'1s'")
            .same_as(WAN, "'2s'")
            // Writing `lease` in this profile also changes the default of `suspect`.
            .holds(FAST, |cluster| cluster.timing.lease.0 == 250),
        by_profile(
            Entry::new(
                "suspect",
                "1.02 times `lease`, or more with a large `drift` (fast, if neither is set: 260ms)",
            ),
            ["'1020ms'", "'260ms'", "'2040ms'"],
        )
        .same_as("lease = '1500ms'", "'1530ms'")
        .same_as(&format!("lease = '250ms'; {FAST}"), "'255ms'")
        .holds("drift = '5%'", |cluster| cluster.timing.suspect_after.0 > 1020),
        Entry::new("fence_delay", "0s (`palisade init` writes 10s)").same_as("", "'0s'"),
        Entry::new("grace", "3s, plus 6 times `fence_delay`")
            .same_as("", "'3s'")
            .same_as("fence_delay = '10s'", "'63s'")
            .same_as(&redundant, "'3s'")
            .same_as(&format!("independent_links = false; {redundant}"), "'63s'"),
        Entry::new("independent_links", "true (`palisade init` writes false, unless you choose true)")
            .same_as(&redundant, "true"),
        by_profile(
            Entry::new("broker_round_trip", "200ms (fast: 50ms, wan: 500ms)"),
            ["'200ms'", "'50ms'", "'500ms'"],
        ),
    ]
}

fn broker(has_no_certificate: fn(&Cluster) -> bool, has_no_login: fn(&Cluster) -> bool) -> Vec<Entry> {
    vec![
        Entry::new("ca", "needed with mqtts://").required_with("broker = 'mqtts://broker.lan'"),
        none("certificate").holds(TLS_BROKER, has_no_certificate),
        none("key").holds(TLS_BROKER, has_no_certificate),
        none("username").holds(PLAIN_BROKER, has_no_login),
        none("password").holds(PLAIN_BROKER, has_no_login),
    ]
}

fn device_kind(cluster: &Cluster) -> &DeviceKind {
    &cluster.devices[0].kind
}

fn device() -> Vec<Entry> {
    let mut deadline = Entry::new("deadline", "depends on the device's `kind`");
    let mut retries = Entry::new("retries", "depends on the device's `kind`");
    for kind in device::KINDS {
        let (expected_deadline, expected_retries) = match kind.name {
            "ipmi" | "haproxy" | "plug" => ("'4s'", "3"),
            "scsi" => ("'5s'", "3"),
            "redfish" | "hypervisor" | "switch" | "nft" | "route" | "lun" => ("'6s'", "3"),
            "agent" => ("'9s'", "2"),
            other => panic!("add the defaults of the device kind `{other}`"),
        };
        let context =
            format!("kind = '{}'; {}", kind.name, minimal_context(&format!("device.{}", kind.name)));
        deadline = deadline.same_as(&context, expected_deadline);
        retries = retries.same_as(&context, expected_retries);
    }
    let hypervisor = "kind = 'hypervisor'; qmp = '/run/b.qmp'; deadline = '5s'";
    vec![
        deadline,
        retries,
        Entry::new("power_timeout", "30s for BMCs and fence agents, otherwise `deadline`")
            .same_as("kind = 'ipmi'", "'30s'")
            .same_as("kind = 'redfish'", "'30s'")
            .same_as("kind = 'agent'", "'30s'")
            .same_as("kind = 'plug'; deadline = '3s'", "'3s'")
            .same_as(hypervisor, "'5s'"),
        Entry::new("min_off_time", "5s for plugs and PDUs, otherwise 0s")
            .same_as("kind = 'plug'", "'5s'")
            .same_as("kind = 'agent'; agent = 'fence_apc'", "'5s'")
            .same_as("kind = 'agent'; agent = 'fence_ipmilan'", "'0s'")
            .same_as("kind = 'ipmi'", "'0s'")
            .same_as("kind = 'redfish'", "'0s'")
            .same_as(hypervisor, "'0s'"),
        none("storage").same_as("", "[]"),
    ]
}

fn machine_uuid(context: &str) -> Entry {
    Entry::new("uuid", "the host's `machine`").same_as(context, "'4c4c4544-0051-3510-8052-b4c04f4d3131'")
}

fn redfish() -> Vec<Entry> {
    vec![
        Entry::new("tls_name", "the address").same_as("address = '10.0.0.12:443'", "'10.0.0.12'"),
        // The driver searches for the system.
        Entry::new("system", "the system that has the host's UUID").holds(
            "",
            |cluster| matches!(device_kind(cluster), DeviceKind::Redfish(bmc) if bmc.system.is_none()),
        ),
        machine_uuid(""),
        none("serial").holds(
            "",
            |cluster| matches!(device_kind(cluster), DeviceKind::Redfish(bmc) if bmc.serial.is_none()),
        ),
    ]
}

fn hypervisor() -> Vec<Entry> {
    fn uses_libvirt(cluster: &Cluster) -> bool {
        let DeviceKind::Hypervisor(hypervisor) = device_kind(cluster) else { panic!("not a hypervisor") };
        matches!(hypervisor.transport, HypervisorTransport::Libvirt(_))
    }
    let qmp = minimal_context("device.hypervisor");
    vec![
        none("qmp").holds("libvirt = 'qemu:///system'", uses_libvirt).required_with(""),
        none("libvirt").holds(qmp, |cluster| !uses_libvirt(cluster)).required_with(""),
        machine_uuid(qmp),
    ]
}

fn switch() -> Vec<Entry> {
    fn uses_community(cluster: &Cluster) -> bool {
        let DeviceKind::Switch(switch) = device_kind(cluster) else { panic!("not a switch") };
        matches!(switch.login, SnmpLogin::Community(_))
    }
    vec![
        Entry::new("alias", "the host's name").same_as(SNMP_V2, "'b'"),
        none("community").holds(SNMP_V3, |cluster| !uses_community(cluster)),
        none("user").holds(SNMP_V2, uses_community),
        Entry::new("auth_password", "needed with `user`")
            .required_with("user = 'u'; priv_password = { file = '/p' }"),
        Entry::new("priv_password", "needed with `user`")
            .required_with("user = 'u'; auth_password = { file = '/a' }"),
    ]
}

fn nft() -> Vec<Entry> {
    let ssh = "ssh = 'root@10.0.0.9'";
    let identity = "identity = '/i'";
    let known_hosts = "known_hosts = '/h'";
    vec![
        Entry::new("on", "the machine in `ssh` blocks the host")
            .holds(&format!("{ssh}; {identity}; {known_hosts}"), |cluster| {
                device_kind(cluster).ssh().is_some()
            }),
        Entry::new("ssh", "needed without `on`").required_with(&format!("{identity}; {known_hosts}")),
        Entry::new("identity", "needed without `on`").required_with(&format!("{ssh}; {known_hosts}")),
        Entry::new("known_hosts", "needed without `on`").required_with(&format!("{ssh}; {identity}")),
    ]
}

fn workload() -> Vec<Entry> {
    let failback = format!("{SERVICE}; failback = '10min'");
    let replicated = format!("{DATABASE}; {TWO_SITES}");
    let mut entries = vec![
        none("check").holds(SERVICE, |cluster| cluster.workloads[0].check.is_none()),
        none("start_after").same_as(SERVICE, "[]"),
        none("anti_affinity").holds(SERVICE, |cluster| cluster.workloads[0].anti_affinity.is_none()),
        none("affinity").holds(SERVICE, |cluster| cluster.workloads[0].affinity.is_none()),
        none("storage").same_as(SERVICE, "[]"),
        Entry::new("proofs", "storage_revoked if the workload has `storage` and no address, otherwise none")
            .same_as(&format!("{SERVICE}; storage = ['images']"), "['storage_revoked']")
            .same_as("address = '10.0.0.50/24'; storage = ['images']", "[]")
            .same_as(SERVICE, "[]"),
        none("failback").holds(SERVICE, |cluster| cluster.workloads[0].failback.is_none()),
        Entry::new("failback_hours", "at any time").same_as(&failback, "'00:00-24:00'"),
        Entry::new("failback_days", "every day").holds(&failback, |cluster| {
            (0..7).all(|day| cluster.workloads[0].failback.as_ref().unwrap().time_window.contains(day, 0))
        }),
        Entry::new("other_site", "auto. With `replication = \"async\"` and without `max_loss`: operator")
            .same_as(&replicated, "'auto'")
            .same_as(&format!("replication = 'async'; {replicated}"), "'operator'")
            .same_as(&format!("replication = 'async'; max_loss = '1min'; {replicated}"), "'auto'"),
        Entry::new("replication", "sync").same_as(&replicated, "'sync'"),
        none("reads_from").holds(SERVICE, |cluster| cluster.workloads[0].reads_from_database.is_none()),
        none("target").holds(SERVICE, |cluster| {
            cluster.workloads[0].recovery_target == crate::RecoveryTarget::default()
        }),
        // The agent asks libvirt for the memory of the guests.
        Entry::new("memory", "that of its guests, otherwise not counted")
            .holds(SERVICE, |cluster| cluster.workloads[0].memory_bytes.is_none()),
    ];
    for name in part::KINDS.iter().map(|kind| kind.name).chain([part::PARTS_KEY]) {
        let another_part = if name == "systemd" { DATABASE } else { SERVICE };
        entries.push(none(name).holds(another_part, |cluster| cluster.workloads[0].parts.len() == 1));
    }
    entries.extend(part_timeouts());
    entries
}

fn part_timeouts() -> [Entry; 2] {
    let mut start = Entry::new(
        "start_timeout",
        "30s. 5s for `address`, 60s for `drbd`, and 5min for `compose`, `postgres` and `copy`. For `systemd` and `ocf`, the start timeout of the unit or the resource agent",
    );
    let mut stop = Entry::new(
        "stop_timeout",
        "60s. 5s for `address`, 30s for `drbd`, and 5min for `libvirt`. For `systemd`, `ocf` and containers, the stop timeout of the unit, the resource agent or the container",
    );
    for kind in part::KINDS {
        // `None` leaves the timeout to the unit, the resource agent or the container.
        let (expected_start, expected_stop) = match kind.name {
            "command" => (Some("'30s'"), Some("'60s'")),
            "address" => (Some("'5s'"), Some("'5s'")),
            "drbd" => (Some("'60s'"), Some("'30s'")),
            "postgres" | "copy" => (Some("'5min'"), Some("'60s'")),
            "libvirt" => (Some("'30s'"), Some("'5min'")),
            "podman" | "docker" => (Some("'30s'"), None),
            "compose" => (Some("'5min'"), None),
            "systemd" | "ocf" => (None, None),
            other => panic!("add the time-outs of the part `{other}`"),
        };
        let context = format!("{} = {}", kind.name, kind.setting.example);
        start = match expected_start {
            Some(value) => start.same_as(&context, value),
            None => start.holds(&context, |cluster| cluster.workloads[0].parts[0].start_timeout.is_none()),
        };
        stop = match expected_stop {
            Some(value) => stop.same_as(&context, value),
            None => stop.holds(&context, |cluster| cluster.workloads[0].parts[0].stop_timeout.is_none()),
        };
    }
    [start, stop]
}

fn backup() -> Vec<Entry> {
    let restic_without_paths = "restic = { repository = '/r', password = { file = '/p' } }";
    let tool = |name, workload| Entry::new(name, "needed without another tool").required_with(workload);
    vec![
        Entry::new("workload", "needed without `guests` or `cluster`")
            .required_with("pgbackrest = { repository = '/r' }"),
        Entry::new("except", "all guests are saved")
            .same_as(&format!("guests = true; {restic_without_paths}"), "[]"),
        tool("restic", "workload = 'shop'"),
        tool("pgbackrest", "workload = 'shop'"),
        tool("virtnbdbackup", "workload = 'guest'"),
        tool("command", "workload = 'shop'"),
        Entry::new("second", "only one repository")
            .holds(RESTIC, |cluster| cluster.backups[0].repositories.len() == 1),
        Entry::new("exclude", "everything is saved")
            .holds(RESTIC, |cluster| cluster.backups[0].exclude.is_empty()),
        Entry::new("bandwidth", "no limit")
            .holds(RESTIC, |cluster| cluster.backups[0].bandwidth_limit.is_none()),
        Entry::new("processes", "as the tool chooses")
            .holds(RESTIC, |cluster| cluster.backups[0].process_count.is_none()),
        Entry::new("before", "no program").holds(RESTIC, |cluster| cluster.backups[0].pre_command.is_none()),
        Entry::new("after", "no program").holds(RESTIC, |cluster| cluster.backups[0].post_command.is_none()),
        Entry::new("at", "by `every`")
            .holds(RESTIC, |cluster| matches!(cluster.backups[0].schedule, Schedule::Every(_))),
        Entry::new("days", "every day")
            .same_as(&format!("{RESTIC}; at = '02:00'"), "['mon', 'tue', 'wed', 'thu', 'fri', 'sat', 'sun']"),
        Entry::new("keep", "all backups are kept")
            .holds(RESTIC, |cluster| cluster.backups[0].retention.is_none()),
        Entry::new("prove", "every 7 days, with up to 20GiB")
            .same_as(RESTIC, "{ every = '7d', space = '20GiB' }"),
        Entry::new("scrub", "the live data is not checked")
            .holds(RESTIC, |cluster| cluster.backups[0].scrub.is_none()),
    ]
}

fn notify() -> Vec<Entry> {
    fn mail(cluster: &Cluster) -> &crate::Mail {
        let NotifyTransport::Mail(mail) = &cluster.notify_channels[0].transport else {
            panic!("not a mail channel")
        };
        mail
    }
    fn webhook(cluster: &Cluster) -> &crate::Webhook {
        cluster.notify_channels[0].webhook().unwrap()
    }
    let relay = format!("{MAIL}; from = 'a@example.org'; smtp = 'smtp://mail.example.org'");
    let transport = |name| Entry::new(name, "needed without another method").required_with("");
    vec![
        transport("mail"),
        transport("webhook"),
        transport("ping"),
        transport("command"),
        Entry::new("from", "chosen by `sendmail`").holds(MAIL, |cluster| mail(cluster).from.is_none()),
        none("smtp").holds(MAIL, |cluster| mail(cluster).relay.is_none()),
        none("username").holds(&relay, |cluster| mail(cluster).relay.as_ref().unwrap().login.is_none()),
        Entry::new("password", "needed with username").required_with(&format!("{relay}; username = 'u'")),
        Entry::new("format", "by the URL, or else json")
            .holds(WEBHOOK, |cluster| webhook(cluster).known_format() == Some(WebhookFormat::Json))
            .holds("webhook = { url = 'https://alerts.example.org/api/v2/alerts' }", |cluster| {
                webhook(cluster).known_format() == Some(WebhookFormat::Alertmanager)
            }),
        Entry::new("routing_key", "needed for pagerduty")
            .required_with(&format!("{WEBHOOK}; format = 'pagerduty'")),
        none("template").holds(WEBHOOK, |cluster| webhook(cluster).template.is_empty()),
        none("headers").same_as(WEBHOOK, "{}"),
        none("proxy").holds(WEBHOOK, |cluster| webhook(cluster).proxy.is_none()),
        Entry::new("ca", "those of the system")
            .holds(WEBHOOK, |cluster| cluster.notify_channels[0].ca().is_none())
            .holds(&relay, |cluster| cluster.notify_channels[0].ca().is_none()),
        Entry::new("events", "all, or down for a ping")
            .same_as(MAIL, "['down', 'lost', 'alarm', 'drill', 'plan']")
            .same_as(PING, "['down']"),
        Entry::new("repeat", "15min, or 1min for a ping").same_as(MAIL, "'15min'").same_as(PING, "'1min'"),
    ]
}

fn drills() -> Vec<Entry> {
    vec![
        Entry::new("hours", "at any time").same_as("", "'00:00-24:00'"),
        Entry::new("days", "every day")
            .holds("", |cluster| (0..7).all(|day| cluster.drills.hours.contains(day, 0))),
        Entry::new("every", "no schedule").holds("", |cluster| cluster.drills.schedule.is_none()),
        Entry::new("clients_on", "the host that leads the drill")
            .holds("", |cluster| cluster.drills.client_machine.is_none()),
    ]
}

fn probe() -> Vec<Entry> {
    // These values differ from the built-in ones, which shows that the probe takes them from [health].
    let health = "[health]; after = 5; back = 7; l2 = '20s'; \
                  on_l1 = 'drain'; on_l2 = 'fence'; on_l3 = 'drain'; on_l4 = 'drain'";
    let mut level = Entry::new("level", "depends on the probe's `kind`");
    let mut on_failure = Entry::new(
        "on_failure",
        "as [health] says, but report for the kinds bmc, job, fit, quorum, fence-paths, witness and configuration",
    );
    for kind in probe::KINDS.iter().flat_map(|kind| kind.names) {
        let (expected_level, expected_policy) = match *kind {
            "process" | "unit" => ("'l1'", "'drain'"),
            "tcp" | "http" | "postgres" | "command" | "exec" | "storage" | "gateway" | "libvirt" | "upsc" => {
                ("'l2'", "'fence'")
            }
            "bmc" | "job" => ("'l2'", "'report'"),
            "capacity" => ("'l3'", "'drain'"),
            "fit" => ("'l3'", "'report'"),
            "clock" => ("'l4'", "'drain'"),
            "quorum" | "fence-paths" | "witness" | "configuration" => ("'l4'", "'report'"),
            // This kind exists only as the `check` of a workload.
            "guest_agent" => continue,
            other => panic!("add the defaults of the probe kind `{other}`"),
        };
        let context = format!("kind = '{kind}'; {}; {health}", minimal_context(&format!("probe.{kind}")));
        level = level.same_as(&context, expected_level);
        on_failure = on_failure.same_as(&context, expected_policy);
    }
    vec![
        level,
        on_failure,
        Entry::new("on", "all hosts").same_as("", "['a', 'b']"),
        none("cause").holds("", |cluster| cluster.probes[0].common_cause.is_none()),
        Entry::new("every", "as [health] says").same_as(health, "'20s'"),
        Entry::new("timeout", "`every`, at most 10s")
            .same_as("every = '5s'", "'5s'")
            .same_as("every = '1min'", "'10s'"),
        none("slow").holds("", |cluster| cluster.probes[0].slow_threshold.is_none()),
        Entry::new("after", "as [health] says").same_as(health, "5"),
        Entry::new("back", "as [health] says").same_as(health, "7"),
    ]
}
