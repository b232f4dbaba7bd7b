//! Simulates PostgreSQL clients, to measure outages and detect lost writes during a failover. The clients
//! insert numbered rows and record each row that the database acknowledges.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use postgres::config::TargetSessionAttrs;
use postgres::{Client, Config, NoTls};

use super::error::{Context, LabError, Result};
use super::{Lab, client, clock_ms, lock, wait};

/// A write that takes longer than this may hang for ever, so a new client takes over.
const STALL_TIMEOUT_MS: u64 = 700;
/// The interval between connection attempts, and between checks for a stalled client.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between writes. The tests are about individual writes, not throughput.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// How long to retry reading the rows. The database may be restarting even though it has just acknowledged a
/// write, because its sessions briefly outlive a killed postmaster.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The clients of one database. They run in background threads until this value is dropped.
pub struct DatabaseWriters {
    shared: Arc<Shared>,
}

struct Shared {
    address: String,
    netns: File,
    next_row: AtomicU32,
    /// The number of the active client. An older client exits as soon as its write returns.
    active_client: AtomicU64,
    /// When the newest client last made progress.
    last_progress_at_ms: AtomicU64,
    should_stop: AtomicBool,
    /// The number and acknowledgement time of each acknowledged row.
    acknowledged: Mutex<Vec<(u32, u64)>>,
}

impl DatabaseWriters {
    /// Starts writing to `address`. Given a comma-separated list, the clients use the first server that
    /// accepts writes.
    ///
    /// # Errors
    /// The lab has no network namespace for clients.
    pub fn start(lab: &Lab, address: &str) -> Result<Self> {
        let netns = format!("/run/netns/{}", lab.network.netns("broker"));
        let shared = Arc::new(Shared {
            address: address.to_owned(),
            netns: File::open(&netns).context(&netns)?,
            next_row: AtomicU32::new(0),
            active_client: AtomicU64::new(0),
            last_progress_at_ms: AtomicU64::new(clock_ms()),
            should_stop: AtomicBool::new(false),
            acknowledged: Mutex::default(),
        });
        let watcher = shared.clone();
        std::thread::spawn(move || {
            while !watcher.should_stop.load(Ordering::Relaxed) {
                if watcher.last_progress_at_ms.load(Ordering::Relaxed) + STALL_TIMEOUT_MS < clock_ms()
                    || watcher.active_client.load(Ordering::Relaxed) == 0
                {
                    watcher.last_progress_at_ms.store(clock_ms(), Ordering::Relaxed);
                    let client_number = watcher.active_client.fetch_add(1, Ordering::Relaxed) + 1;
                    let writer = watcher.clone();
                    std::thread::spawn(move || writer.write_rows(client_number));
                }
                wait::pause(RETRY_INTERVAL);
            }
        });
        Ok(Self { shared })
    }

    /// Returns the number of acknowledged rows.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.shared.acknowledged().len()
    }

    /// Returns the time of the first acknowledgement after `since_ms`.
    #[must_use]
    pub fn first_acknowledged_after(&self, since_ms: u64) -> Option<u64> {
        self.shared.acknowledged().iter().map(|(_, at_ms)| *at_ms).find(|at_ms| *at_ms > since_ms)
    }

    /// Returns the longest time without an acknowledgement since `since_ms`.
    #[must_use]
    pub fn longest_gap_ms(&self, since_ms: u64) -> u64 {
        client::longest_gap_ms(self.shared.acknowledged().iter().map(|(_, at_ms)| *at_ms), since_ms)
    }

    /// Lists the gaps between consecutive acknowledgements that end after `since_ms` and are longer than
    /// `above_ms`.
    #[must_use]
    pub fn gaps_ms(&self, since_ms: u64, above_ms: u64) -> Vec<u64> {
        let rows = self.shared.acknowledged();
        let pairs = rows.iter().zip(rows.iter().skip(1)).filter(|(_, (_, at_ms))| *at_ms > since_ms);
        let gaps = pairs.map(|((_, before_ms), (_, at_ms))| at_ms.saturating_sub(*before_ms));
        gaps.filter(|gap| *gap > above_ms).collect()
    }

    /// Checks that the database contains every row that it has acknowledged, and returns the number of those
    /// rows.
    ///
    /// # Errors
    /// Rows are missing, or the database does not answer.
    pub fn check_no_rows_lost(&self) -> Result<usize> {
        let (count, missing) = (self.acknowledged(), self.missing_rows()?);
        let Some((first, _)) = missing.first() else { return Ok(count) };
        Err(LabError::new(format!("{} acknowledged rows are missing, the first is {first}", missing.len())))
    }

    /// Removes lost rows from the list of acknowledged rows, so that later checks ignore them. Returns the
    /// time at which each was acknowledged.
    ///
    /// # Errors
    /// The database does not answer.
    pub fn forget_missing_rows(&self) -> Result<Vec<u64>> {
        let missing = self.missing_rows()?;
        self.shared.acknowledged().retain(|row| !missing.contains(row));
        Ok(missing.into_iter().map(|(_, at_ms)| at_ms).collect())
    }

    fn missing_rows(&self) -> Result<Vec<(u32, u64)>> {
        let mut acknowledged = self.shared.acknowledged().clone();
        let shared = self.shared.clone();
        let read = move || -> Result<BTreeSet<u32>> {
            let mut client = shared.connect()?;
            let rows = client.query("select number from written", &[]).context("the rows")?;
            Ok(rows.iter().map(|row| row.get::<_, i32>(0).cast_unsigned()).collect())
        };
        let reader = std::thread::spawn(move || {
            let mut stored_rows = Err(LabError::new("not read"));
            wait::poll_quickly(Instant::now() + RESTART_TIMEOUT, || {
                stored_rows = read();
                stored_rows.is_ok()
            });
            stored_rows
        });
        let stored_rows = reader.join().ok().context("the reader")??;
        acknowledged.retain(|(row, _)| !stored_rows.contains(row));
        Ok(acknowledged)
    }
}

impl Drop for DatabaseWriters {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn acknowledged(&self) -> std::sync::MutexGuard<'_, Vec<(u32, u64)>> {
        lock(&self.acknowledged)
    }

    fn connect(&self) -> Result<Client> {
        // `setns` affects only this thread.
        setns(&self.netns, CloneFlags::CLONE_NEWNET).context("the client's network namespace")?;
        let mut config = Config::new();
        for address in self.address.split(',') {
            config.host(address);
        }
        config
            .target_session_attrs(TargetSessionAttrs::ReadWrite)
            .user("client")
            .dbname("postgres")
            .connect_timeout(Duration::from_millis(500));
        config.connect(NoTls).context("a connection to the database")
    }

    fn write_rows(&self, client_number: u64) {
        let is_active = || {
            self.active_client.load(Ordering::Relaxed) == client_number
                && !self.should_stop.load(Ordering::Relaxed)
        };
        while is_active() {
            let Ok(mut client) = self.connect() else {
                self.last_progress_at_ms.store(clock_ms(), Ordering::Relaxed);
                wait::pause(RETRY_INTERVAL);
                continue;
            };
            while is_active() {
                let row = self.next_row.fetch_add(1, Ordering::Relaxed);
                // A failed write may or may not have been stored, so its number is not reused.
                if client.execute("insert into written values ($1)", &[&row.cast_signed()]).is_err() {
                    break;
                }
                let now_ms = clock_ms();
                self.acknowledged().push((row, now_ms));
                if is_active() {
                    self.last_progress_at_ms.store(now_ms, Ordering::Relaxed);
                }
                wait::pause(WRITE_INTERVAL);
            }
        }
    }
}
