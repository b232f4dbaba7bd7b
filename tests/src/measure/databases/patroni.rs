//! Compares Palisade with Debian's Patroni and etcd: the same hosts, the same clients, and `pgbench` at 100 transactions a second.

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

/// Patroni has no virtual IP, so the clients of both try one host after the other.
const SERVERS: &str = "10.77.1.1,10.77.1.2";
const PACKAGES: [&str; 3] =
    ["patroni=patroni", "etcd=etcd-server", "/usr/lib/python3/dist-packages/etcd=python3-etcd"];
const HAS_STANDBY: &str =
    "runuser -u postgres -- psql -XAtc 'select sync_state from pg_stat_replication' | grep -x sync";
/// `pgbench` runs so long before each incident, which gives the checkpoint of a stop its work.
const LOAD_TIME: Duration = Duration::from_secs(5);
/// Each row gets a page of its own.
const DIRTY_GIB: &str = "runuser -u postgres -- psql -q -c 'drop table if exists stock' -c checkpoint \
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
    /// No fence can prove that it is off.
    StandbyAndBmcDie,
    Switchover,
    DirtySwitchover,
}

/// The incidents of one cluster, with its `shared_buffers`. Larger buffers than the default slow each stop and start.
type Round = (&'static str, &'static [(&'static str, Incident)]);
const ROUNDS: [Round; 2] = [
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

/// Measures each incident so many times with each system.
///
/// # Errors
/// A database did not come back, or an acknowledged row is missing.
pub fn run(times: usize) -> Result<()> {
    let install = [concat!(env!("CARGO_MANIFEST_DIR"), "/packages.sh"), "patroni"];
    let installed =
        std::process::Command::new("sh").args(install).args(PACKAGES).status().context("packages.sh")?;
    installed.success().then_some(()).context("the installation of Patroni")?;
    println!("{:<28} {:>8} {:>8} {:>8}", "ms without a write", "median", "best", "worst");
    for (system, round) in
        [System::Palisade, System::Patroni].into_iter().flat_map(|system| ROUNDS.map(|round| (system, round)))
    {
        let mut lab = Lab::build(&LabHardware::read(&folder().join("three-hosts.toml"))?.with_fence_delay())?;
        system
            .measure(&mut lab, round, times)
            .map_err(|trouble| LabError::new(format!("{trouble}\n{}", diagnostics(&lab))))?;
    }
    Ok(())
}

impl System {
    fn measure(self, lab: &mut Lab, (buffers, incidents): Round, times: usize) -> Result<()> {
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

    /// The longest time without a write, until the database has its standby again.
    fn gap_ms(self, lab: &mut Lab, writers: &DatabaseWriters, incident: Incident) -> Result<u64> {
        let (primary, standby) = self.await_roles(lab)?;
        if let Incident::DirtySwitchover = incident {
            lab.run_shell(primary, DIRTY_GIB)?;
        }
        wait::pause(LOAD_TIME);
        let begun = clock_ms();
        let lost = match incident {
            Incident::PrimaryDies => Some(primary),
            Incident::StandbyDies => Some(standby),
            Incident::StandbyAndBmcDie => {
                lab.bmc(standby)?.unplug();
                Some(standby)
            }
            Incident::Switchover | Incident::DirtySwitchover => None,
        };
        match (lost, self) {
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
        if lost.is_none() {
            // `patronictl` may return before the switchover has begun. Each question takes a processor from the server that starts.
            wait::pause(LOAD_TIME);
            lab.wait_until(RECOVERY_TIMEOUT, "the switchover", |lab| lab.run_shell(standby, HAS_STANDBY))?;
        }
        // A write that was under way may still be acknowledged.
        let struck = clock_ms() + 100;
        lab.wait_until(RECOVERY_TIMEOUT, "a write", |_| {
            writers.first_acknowledged_after(struck).map(drop).context("an acknowledged row")
        })?;
        if let Incident::StandbyAndBmcDie = incident {
            lab.bmc(standby)?.start()?;
        }
        if let Some(host) = lost {
            if !lab.machine(host)?.is_on() {
                lab.machine(host)?.switch_on()?;
            }
            if let Self::Patroni = self {
                lab.wait_until(RECOVERY_TIMEOUT, "the boot", |lab| self.install(lab, host))?;
            }
        }
        self.await_roles(lab)?;
        Ok(writers.longest_gap_ms(begun))
    }

    /// The primary and its synchronous standby.
    fn await_roles(self, lab: &Lab) -> Result<(&'static str, &'static str)> {
        let counts = |primary: &str, standby: &str| match self {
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
                lab.run_shell(primary, HAS_STANDBY).is_ok() && counts(primary, standby)
            });
            roles.is_some()
        });
        roles.context("a primary with a synchronous standby")
    }
}
