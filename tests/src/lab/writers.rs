//! Clients of a PostgreSQL database that append numbered rows at the workload's address, and remember each row that the database has
//! acknowledged.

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

/// A write that takes longer may hang for ever, so another client goes on.
const PATIENCE_MS: u64 = 700;
/// Between two attempts to connect.
const PAUSE: Duration = Duration::from_millis(10);
/// The pace of a client. The test is about single writes, not about throughput.
const PACE: Duration = Duration::from_millis(5);

/// A database that has just acknowledged a row may be about to restart: its sessions outlive a killed postmaster for a moment.
const RESTART: Duration = Duration::from_secs(60);

/// The clients of one database.
pub struct DatabaseWriters {
    shared: Arc<Shared>,
}

struct Shared {
    address: String,
    netns: File,
    next: AtomicU32,
    /// The client that writes. An earlier one ends when its write returns.
    newest: AtomicU64,
    /// When the newest client last made progress.
    busy_since_ms: AtomicU64,
    ends: AtomicBool,
    /// The rows that were acknowledged, with the time.
    acknowledged: Mutex<Vec<(u32, u64)>>,
}

impl DatabaseWriters {
    /// Begins to write at this address, or at the first one of a list with commas that accepts writes.
    ///
    /// # Errors
    /// The lab has no network namespace for clients.
    pub fn start(lab: &Lab, address: &str) -> Result<Self> {
        let netns = format!("/run/netns/{}", lab.network.netns("broker"));
        let shared = Arc::new(Shared {
            address: address.to_owned(),
            netns: File::open(&netns).context(&netns)?,
            next: AtomicU32::new(0),
            newest: AtomicU64::new(0),
            busy_since_ms: AtomicU64::new(clock_ms()),
            ends: AtomicBool::new(false),
            acknowledged: Mutex::default(),
        });
        let watcher = shared.clone();
        std::thread::spawn(move || {
            while !watcher.ends.load(Ordering::Relaxed) {
                if watcher.busy_since_ms.load(Ordering::Relaxed) + PATIENCE_MS < clock_ms()
                    || watcher.newest.load(Ordering::Relaxed) == 0
                {
                    watcher.busy_since_ms.store(clock_ms(), Ordering::Relaxed);
                    let number = watcher.newest.fetch_add(1, Ordering::Relaxed) + 1;
                    let writer = watcher.clone();
                    std::thread::spawn(move || writer.write(number));
                }
                wait::pause(PAUSE);
            }
        });
        Ok(Self { shared })
    }

    /// How many rows the database has acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.shared.acknowledged().len()
    }

    /// When the first row was acknowledged that was sent after this moment.
    #[must_use]
    pub fn first_acknowledged_after(&self, since_ms: u64) -> Option<u64> {
        self.shared.acknowledged().iter().map(|(_, at_ms)| *at_ms).find(|at_ms| *at_ms > since_ms)
    }

    /// The longest time without an acknowledged row since this moment.
    #[must_use]
    pub fn longest_gap_ms(&self, since_ms: u64) -> u64 {
        client::longest_gap_ms(self.shared.acknowledged().iter().map(|(_, at_ms)| *at_ms), since_ms)
    }

    /// The times between two acknowledged rows since this moment that are longer than `above_ms`.
    #[must_use]
    pub fn gaps_ms(&self, since_ms: u64, above_ms: u64) -> Vec<u64> {
        let rows = self.shared.acknowledged();
        let pairs = rows.iter().zip(rows.iter().skip(1)).filter(|(_, (_, at_ms))| *at_ms > since_ms);
        let gaps = pairs.map(|((_, before_ms), (_, at_ms))| at_ms.saturating_sub(*before_ms));
        gaps.filter(|gap| *gap > above_ms).collect()
    }

    /// Looks whether the database has every row that it has acknowledged.
    ///
    /// # Errors
    /// It lacks some, or does not answer.
    pub fn check_no_rows_lost(&self) -> Result<usize> {
        let (count, missing) = (self.acknowledged(), self.missing()?);
        let Some((first, _)) = missing.first() else { return Ok(count) };
        Err(LabError::new(format!("{} acknowledged rows are missing, the first is {first}", missing.len())))
    }

    /// Accepts that acknowledged rows are missing. Returns when each of them was acknowledged.
    ///
    /// # Errors
    /// The database does not answer.
    pub fn forget_missing_rows(&self) -> Result<Vec<u64>> {
        let missing = self.missing()?;
        self.shared.acknowledged().retain(|row| !missing.contains(row));
        Ok(missing.into_iter().map(|(_, at_ms)| at_ms).collect())
    }

    fn missing(&self) -> Result<Vec<(u32, u64)>> {
        let mut acknowledged = self.shared.acknowledged().clone();
        let shared = self.shared.clone();
        let read = move || -> Result<BTreeSet<u32>> {
            let mut client = shared.connect()?;
            let rows = client.query("select number from written", &[]).context("the rows")?;
            Ok(rows.iter().map(|row| row.get::<_, i32>(0).cast_unsigned()).collect())
        };
        let reader = std::thread::spawn(move || {
            let mut there = Err(LabError::new("not read"));
            wait::poll_quickly(Instant::now() + RESTART, || {
                there = read();
                there.is_ok()
            });
            there
        });
        let there = reader.join().ok().context("the reader")??;
        acknowledged.retain(|(row, _)| !there.contains(row));
        Ok(acknowledged)
    }
}

impl Drop for DatabaseWriters {
    fn drop(&mut self) {
        self.shared.ends.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn acknowledged(&self) -> std::sync::MutexGuard<'_, Vec<(u32, u64)>> {
        lock(&self.acknowledged)
    }

    fn connect(&self) -> Result<Client> {
        // This thread alone moves there.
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

    fn write(&self, number: u64) {
        let is_newest =
            || self.newest.load(Ordering::Relaxed) == number && !self.ends.load(Ordering::Relaxed);
        while is_newest() {
            let Ok(mut client) = self.connect() else {
                self.busy_since_ms.store(clock_ms(), Ordering::Relaxed);
                wait::pause(PAUSE);
                continue;
            };
            while is_newest() {
                let row = self.next.fetch_add(1, Ordering::Relaxed);
                // A failed write may or may not be stored. Its number is not used again.
                if client.execute("insert into written values ($1)", &[&row.cast_signed()]).is_err() {
                    break;
                }
                let now_ms = clock_ms();
                self.acknowledged().push((row, now_ms));
                if is_newest() {
                    self.busy_since_ms.store(now_ms, Ordering::Relaxed);
                }
                wait::pause(PACE);
            }
        }
    }
}
