//! Injects disasters at the main site of a two-site cluster, and fails back with `palisade site back` after
//! each. A PostgreSQL database has a replica at each site, and its clients use a floating address. The
//! clients of a second workload find it through DNS.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::databases::{self, DatabaseFault, MAX_FENCE_BUDGET, RECOVERY_TIMEOUT, inject};
use crate::lab::dns_client::DnsClient;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms, disk};
use crate::scenario::check;

/// The hosts of the main site. The first one runs the database.
const NORTH_HOSTS: [&str; 2] = ["a", "b"];
/// The addresses of the second workload at the two sites.
const NORTH_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 11, 60);
const SOUTH_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 12, 60);
/// The setting `max_loss` for asynchronous replication.
const MAX_LOSS: Duration = Duration::from_secs(60);

/// A disaster at the main site.
pub(super) struct Disaster {
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    /// The kinds of records that count as its detection.
    detection_records: &'static [&'static str],
    apply: fn(&mut Lab) -> Result<()>,
    /// The host that runs the database afterwards, and the address of the second workload.
    expected_placement: (&'static str, Ipv4Addr),
}

const SITE_LOST: Disaster = Disaster {
    name: "takeover: a whole site lost",
    description: "both hosts of the main site lose power, with their BMCs",
    detection_records: &["view"],
    apply: |lab| {
        for host in NORTH_HOSTS {
            lab.bmc(host)?.unplug();
        }
        NORTH_HOSTS.iter().try_for_each(|host| lab.machine(host)?.switch_off())
    },
    expected_placement: ("c", SOUTH_ADDRESS),
};

pub(super) const DISASTERS: [Disaster; 4] = [
    SITE_LOST,
    Disaster {
        name: "takeover: the main site's database lost",
        description: "the primary's host loses power",
        detection_records: &["view"],
        apply: |lab| inject(lab, DatabaseFault::PrimaryDies, "a", "c"),
        expected_placement: ("c", NORTH_ADDRESS),
    },
    Disaster {
        name: "takeover: the main site's storage lost",
        description: "the disk of the primary's host hangs",
        detection_records: &["workload", "view"],
        apply: |lab| inject(lab, DatabaseFault::DiskHangs, "a", "c"),
        expected_placement: ("c", NORTH_ADDRESS),
    },
    Disaster {
        name: "takeover: a cut between two sites",
        description: "the link breaks, and both sites reach the witness",
        detection_records: &["view"],
        apply: |lab| lab.network.partition(&["north".to_owned()], &["south".to_owned()]),
        expected_placement: ("a", NORTH_ADDRESS),
    },
];

/// The longest times without an answer, in ms.
#[derive(Clone, Copy)]
pub(super) struct Gaps {
    pub(super) database_ms: u64,
    pub(super) dns_client_ms: u64,
}

/// A two-site lab with its database and DNS clients.
pub(super) struct TwoSiteLab {
    lab: Lab,
    pub(super) writers: DatabaseWriters,
    dns_client: DnsClient,
}

/// Powers the main site off and fails back to it, `times` times.
///
/// # Errors
/// The workloads did not follow, or more was lost than the configuration accepts.
pub fn run(times: usize, is_async: bool) -> Result<()> {
    let mut sites = TwoSiteLab::start(is_async)?;
    for _ in 0..times {
        let lost_at_ms = clock_ms();
        let (_, failover_gaps) = sites.inject(&SITE_LOST)?;
        let missing = if is_async { sites.writers.forget_missing_rows()? } else { Vec::new() };
        let oldest_lost_write_age = Duration::from_millis(
            missing.iter().map(|at_ms| lost_at_ms.saturating_sub(*at_ms)).max().unwrap_or(0),
        );
        if oldest_lost_write_age > MAX_LOSS {
            return Err(LabError::new(format!(
                "the writes of {oldest_lost_write_age:?} are lost, and `max_loss` is {MAX_LOSS:?}"
            )));
        }
        println!(
            "the site is lost: no write for {} ms, no answer by name for {} ms, {} rows lost",
            failover_gaps.database_ms,
            failover_gaps.dns_client_ms,
            missing.len()
        );
        let failback_gaps = sites.fail_back()?;
        println!(
            "site back: no write for {} ms, no answer by name for {} ms, all {} rows there",
            failback_gaps.database_ms,
            failback_gaps.dns_client_ms,
            sites.writers.check_no_rows_lost()?
        );
    }
    println!("{times} passed, 0 failed");
    Ok(())
}

impl TwoSiteLab {
    pub(super) fn start(is_async: bool) -> Result<Self> {
        let mut hardware = LabHardware::read(&databases::folder().join("two-sites.toml"))?;
        if let Some(database) = hardware.workload.first_mut().filter(|_| is_async) {
            database.settings.insert("replication".to_owned(), "async".into());
            database.settings.insert("max_loss".to_owned(), format!("{}s", MAX_LOSS.as_secs()).into());
        }
        let (lab, writers) = databases::start_lab_on(hardware, Some(MAX_FENCE_BUDGET))?;
        let sites = Self { dns_client: DnsClient::start(&lab, "web")?, lab, writers };
        sites.await_ready()?;
        Ok(sites)
    }

    /// Injects a disaster, and waits for the recovery. Returns the milliseconds until its detection, and the
    /// outages that the clients saw.
    pub(super) fn inject(&mut self, disaster: &Disaster) -> Result<(u64, Gaps)> {
        let started_at_ms = clock_ms();
        (disaster.apply)(&mut self.lab)?;
        let mut noticed_ms = 0;
        self.wait("a record of the disaster", |lab| {
            let is_detection = |line: &&crate::lab::journal::ObservedJournalLine| {
                line.boot_ms >= started_at_ms && disaster.detection_records.contains(&line.kind.as_str())
            };
            noticed_ms = lab.journals()?.iter().find(is_detection).context("a record")?.boot_ms;
            Ok(())
        })?;
        self.await_answers(disaster.expected_placement, noticed_ms)?;
        Ok((noticed_ms - started_at_ms, self.gaps(started_at_ms)))
    }

    /// Repairs everything, and runs `palisade site back north`.
    pub(super) fn fail_back(&mut self) -> Result<Gaps> {
        self.lab.network.heal(None)?;
        for host in NORTH_HOSTS {
            self.lab.bmc(host)?.unplug();
            self.lab.bmc(host)?.start()?;
            disk::resume(&self.lab.machine(host)?.dir);
            self.lab.machine(host)?.switch_on()?;
        }
        self.wait("all hosts", |lab| lab.run_shell("d", "test $(palisade site status | grep -c '2 of 2') = 2 && palisade site check south --json | jq -e 'any(.findings[]; .about == \"quorum\" and .holds)'"))?;
        // Force a checkpoint. The old primary can be rewound only after the new primary's first checkpoint,
        // which PostgreSQL would spread over a minute.
        self.lab.run_shell("c", "runuser -u postgres -- psql -c checkpoint")?;
        let started_at_ms = clock_ms();
        self.lab.run_shell("d", "palisade site back north").map_err(|error| self.with_diagnostics(&error))?;
        self.await_answers(("a", NORTH_ADDRESS), clock_ms())?;
        let gaps = self.gaps(started_at_ms);
        self.await_ready()?;
        self.writers
            .check_no_rows_lost()
            .and_then(|_| check::check_invariants(&self.lab))
            .map_err(|error| self.with_diagnostics(&error))?;
        Ok(gaps)
    }

    /// Waits until both workloads run at the main site, and the other site could take over.
    fn await_ready(&self) -> Result<()> {
        self.await_answers(("a", NORTH_ADDRESS), clock_ms())?;
        self.wait("a site that can take over", |lab| lab.run_shell("c", "palisade site check north"))
    }

    fn await_answers(&self, (database, dns_address): (&str, Ipv4Addr), since_ms: u64) -> Result<()> {
        self.wait("answers for both clients", |lab| {
            (lab.hosts_running("db") == [database])
                .then_some(())
                .context(format!("the database on {database}"))?;
            let started_ms = lab.workload_runs("db").last().map_or(0, |run| run.first_line_at_ms);
            self.writers.first_acknowledged_after(since_ms.max(started_ms)).context("an acknowledged row")?;
            self.dns_client
                .reached_address()
                .filter(|ip| *ip == dns_address)
                .map(drop)
                .context(format!("an answer from {dns_address}"))
        })
    }

    fn gaps(&self, since_ms: u64) -> Gaps {
        Gaps {
            database_ms: self.writers.longest_gap_ms(since_ms),
            dns_client_ms: self.dns_client.longest_gap_ms(since_ms),
        }
    }

    fn wait(&self, what: &str, condition: impl FnMut(&Lab) -> Result<()>) -> Result<()> {
        self.lab.wait_until(RECOVERY_TIMEOUT, what, condition).map_err(|error| self.with_diagnostics(&error))
    }

    fn with_diagnostics(&self, error: &LabError) -> LabError {
        LabError::new(format!("{error}\n{}", databases::diagnostics(&self.lab)))
    }
}
