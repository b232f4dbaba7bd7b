//! Compares the write outages of Palisade with those of Debian's Patroni and etcd. Both systems get the same
//! hosts and clients, and `pgbench` at 100 transactions per second.

use std::time::{Duration, Instant};

use super::administrator::BACKGROUND_SUFFIX;
use super::{
    CREATE_TABLE_COMMAND, RECOVERY_TIMEOUT, SETUP_SCRIPT, WORKLOAD, diagnostics, folder, takeover_promise,
};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms, shell, wait};
use crate::measure::bench;

/// Patroni has no virtual IP, so the clients of both systems try one host after the other.
const SERVERS: &str = "10.77.1.1,10.77.1.2";
const PACKAGES: [&str; 3] =
    ["patroni=patroni", "etcd=etcd-server", "/usr/lib/python3/dist-packages/etcd=python3-etcd"];
const HAS_SYNC_STANDBY_COMMAND: &str =
    "runuser -u postgres -- psql -XAtc 'select sync_state from pg_stat_replication' | grep -x sync";
/// How long `pgbench` runs before each incident, so that a shutdown checkpoint has pages to write.
const LOAD_TIME: Duration = Duration::from_secs(5);
/// Dirties 1 GiB of shared buffers. The fill factor gives each row its own page.
const DIRTY_ONE_GIB_COMMAND: &str = "runuser -u postgres -- psql -q -c 'drop table if exists stock' -c checkpoint \
    -c 'create table stock (line char(450)) with (fillfactor = 10)' -c 'insert into stock select 0 from generate_series(1, 131072)'";

#[derive(Clone, Copy, Debug)]
enum System {
    Palisade,
    Patroni,
}

#[derive(Clone, Copy)]
enum Incident {
    PrimaryDies,
    StandbyDies,
    /// The standby's BMC fails too, so the host cannot be confirmed to be off.
    StandbyAndBmcDie,
    Switchover,
    DirtySwitchover,
}

/// The `shared_buffers` of a cluster, and the incidents to measure on it. Large buffers get a separate
/// cluster, because they slow down every stop and start.
type ClusterCase = (&'static str, &'static [(&'static str, Incident)]);
const CLUSTER_CASES: [ClusterCase; 2] = [
    (
        "128MB",
        &[
            ("switchover", Incident::Switchover),
            ("primary dies", Incident::PrimaryDies),
            ("standby dies", Incident::StandbyDies),
            ("standby, BMC die", Incident::StandbyAndBmcDie),
        ],
    ),
    ("1280MB", &[("1 GiB dirty", Incident::DirtySwitchover)]),
];

/// Measures each incident `times` times with each system.
///
/// # Errors
/// A database did not come back, or an acknowledged row is missing.
pub fn run(times: usize) -> Result<()> {
    let install = [concat!(env!("CARGO_MANIFEST_DIR"), "/packages.sh"), "patroni"];
    let installed =
        std::process::Command::new("sh").args(install).args(PACKAGES).status().context("packages.sh")?;
    installed.success().then_some(()).context("the installation of Patroni")?;
    println!("{:<28} {:>8} {:>8} {:>8}", "ms without a write", "median", "best", "worst");
    for (system, case) in [System::Palisade, System::Patroni]
        .into_iter()
        .flat_map(|system| CLUSTER_CASES.map(|case| (system, case)))
    {
        let mut lab = Lab::build(&LabHardware::read(&folder().join("three-hosts.toml"))?.with_fence_delay())?;
        system
            .measure(&mut lab, case, times)
            .map_err(|error| LabError::new(format!("{error}\n{}", diagnostics(&lab))))?;
    }
    Ok(())
}

impl System {
    fn measure(self, lab: &mut Lab, (buffers, incidents): ClusterCase, times: usize) -> Result<()> {
        lab.run_shell("a", &format!("echo {buffers} >/srv/buffers"))?;
        ["c", "b", "a"].into_iter().try_for_each(|host| self.install(lab, host))?;
        lab.run_shell(self.await_roles(lab)?.0, CREATE_TABLE_COMMAND)?;
        let login = format!(
            "'host={SERVERS} user=client dbname=postgres target_session_attrs=read-write connect_timeout=2'"
        );
        lab.run_shell("c", &format!("pgbench --initialize --quiet --scale 2 {login}"))?;
        let load = format!("timeout 12 pgbench --no-vacuum --client 2 --rate 100 --time 10 {login}");
        lab.run_shell("c", &format!("while :; do {load}; sleep 0.2; done {BACKGROUND_SUFFIX}"))?;
        let writers = DatabaseWriters::start(lab, SERVERS)?;
        for &(name, incident) in incidents {
            let gaps = (0..times).map(|_| self.gap_ms(lab, &writers, incident)).collect::<Result<_>>()?;
            bench::report_case(&format!("{self:?}: {name}"), gaps, None);
        }
        writers.check_no_rows_lost().map(drop)
    }

    fn install(self, lab: &Lab, host: &str) -> Result<()> {
        match self {
            Self::Patroni => lab.run_shell(host, &shell::read(&folder().join("patroni"))?),
            Self::Palisade => {
                lab.run_shell(host, &shell::read(&folder().join(SETUP_SCRIPT))?)?;
                lab.run_shell(host, "pg_conftool set shared_buffers $(cat /srv/buffers)")?;
                let table = format!(
                    "\n[[workload]]\nid = 1\nname = '{WORKLOAD}'\nhosts = ['a', 'b']\npostgres = {{ cluster = '${{PG}}/main', standby_timeout = '30s' }}"
                );
                lab.wait_until(RECOVERY_TIMEOUT, "a quorum", |lab| {
                    lab.run_shell(host, "palisade status --json | grep -q '\"quorate\": *true'")
                })?;
                lab.run_shell(host, &format!("echo \"{table}\" >>/etc/palisade/cluster.toml"))?;
                lab.signal_agent(host, "HUP")
            }
        }
    }

    /// Causes an incident, and returns the longest time without a write until the database has a standby
    /// again.
    fn gap_ms(self, lab: &mut Lab, writers: &DatabaseWriters, incident: Incident) -> Result<u64> {
        let (primary, standby) = self.await_roles(lab)?;
        if let Incident::DirtySwitchover = incident {
            lab.run_shell(primary, DIRTY_ONE_GIB_COMMAND)?;
        }
        wait::pause(LOAD_TIME);
        let started_at = clock_ms();
        let crashed_host = match incident {
            Incident::PrimaryDies => Some(primary),
            Incident::StandbyDies => Some(standby),
            Incident::StandbyAndBmcDie => {
                lab.bmc(standby)?.unplug();
                Some(standby)
            }
            Incident::Switchover | Incident::DirtySwitchover => None,
        };
        match (crashed_host, self) {
            (Some(host), _) => lab.machine(host)?.switch_off(),
            (None, Self::Palisade) => {
                lab.run_shell("c", &format!("palisade workload move {WORKLOAD} --to {standby} --reason test"))
            }
            (None, Self::Patroni) => lab.run_shell(
                "c",
                &format!(
                    "patronictl -c /var/lib/postgresql/patroni.yml switchover --candidate {standby} --force"
                ),
            ),
        }?;
        if crashed_host.is_none() {
            // `patronictl` may return before the switchover has begun. Pause before polling, because each
            // poll takes CPU time from the starting server.
            wait::pause(LOAD_TIME);
            lab.wait_until(RECOVERY_TIMEOUT, "the switchover", |lab| {
                lab.run_shell(standby, HAS_SYNC_STANDBY_COMMAND)
            })?;
        }
        // A write that was in flight during the fault may still be acknowledged, and must not count as
        // recovery.
        let after_fault_ms = clock_ms() + 100;
        lab.wait_until(RECOVERY_TIMEOUT, "a write", |_| {
            writers.first_acknowledged_after(after_fault_ms).map(drop).context("an acknowledged row")
        })?;
        if let Incident::StandbyAndBmcDie = incident {
            lab.bmc(standby)?.start()?;
        }
        if let Some(host) = crashed_host {
            if !lab.machine(host)?.is_on() {
                lab.machine(host)?.switch_on()?;
            }
            if let Self::Patroni = self {
                lab.wait_until(RECOVERY_TIMEOUT, "the boot", |lab| self.install(lab, host))?;
            }
        }
        self.await_roles(lab)?;
        Ok(writers.longest_gap_ms(started_at))
    }

    /// Waits for a primary with a synchronous standby, and returns their hosts.
    fn await_roles(self, lab: &Lab) -> Result<(&'static str, &'static str)> {
        let can_take_over = |primary: &str, standby: &str| match self {
            Self::Palisade => takeover_promise::promised_takeover_time(lab, primary, standby)
                .is_ok_and(|time| time.is_some()),
            Self::Patroni => lab
                .run_shell(
                    primary,
                    "patronictl -c /var/lib/postgresql/patroni.yml list | grep 'Sync Standby'",
                )
                .is_ok(),
        };
        let mut roles = None;
        wait::poll_slowly(Instant::now() + RECOVERY_TIMEOUT, || {
            roles = [("a", "b"), ("b", "a")].into_iter().find(|(primary, standby)| {
                lab.run_shell(primary, HAS_SYNC_STANDBY_COMMAND).is_ok() && can_take_over(primary, standby)
            });
            roles.is_some()
        });
        roles.context("a primary with a synchronous standby")
    }
}
