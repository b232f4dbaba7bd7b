//! A live migration. libvirt's daemon does it, and goes on with it whatever becomes of `virsh`.

use std::pin::pin;
use std::time::Duration;

use palisade_client::guests::GuestStep;
use palisade_libvirt::{DomainState, STATUS_FOLDER, SYSTEM_URI, was_never_handed_over};
use palisade_os::sync::lock;
use tokio::time::{Instant, sleep};

use super::super::driver::{MigrateError, ProgressCallback};
use super::DomainDriver;
use super::{GUEST_STATE_SAVE_TIMEOUT, STATUS_TIMEOUT};

/// How often the progress is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A small guest has left before the first reading.
const FIRST_READING: Duration = Duration::from_secs(3);
/// On a busy host, it is read only after so many times the length of the last reading. The agent's `virsh` takes the processor away from
/// libvirt, also while the guest is paused.
const IDLE_PER_READING: u32 = 20;
/// How often a libvirt is asked that has not answered.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A backup job that has not ended by itself after this time is aborted.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// `virsh migrate` is limited by its progress alone.
const UNLIMITED: Duration = Duration::from_secs(30 * 24 * 3600);

impl DomainDriver {
    pub(super) async fn migrate_to(
        &self,
        to: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<(), MigrateError> {
        if self.poll_state().await.map_err(MigrateError::NotBegun)? != DomainState::Active {
            return Err(MigrateError::NotBegun(format!("{} is paused, or does not run", self.name())));
        }
        self.end_backup().await;
        // Without its newest state, the other host could not keep the guest's definition.
        let released = self
            .host
            .guest_keeper
            .run_step(self.domain(), GuestStep::PrepareMigration, GUEST_STATE_SAVE_TIMEOUT)
            .await;
        let place = format!("qemu+ssh://{to}/system");
        let failure = match released {
            Err(why) => MigrateError::NotBegun(why),
            Ok(_) => match self.send(to, &place, progress).await {
                Ok(()) => return Ok(()),
                Err(why) if self.is_only_here(&place).await => MigrateError::StillRunsOnSource(why),
                Err(why) => return Err(MigrateError::MayRunOnTarget(why)),
            },
        };
        self.save_guest_state().await;
        Err(failure)
    }

    /// libvirt migrates no guest during a backup job. A job of Palisade sees that its workload leaves, and ends by itself.
    async fn end_backup(&self) {
        let begun = Instant::now();
        let is_job = |job: String| job.contains("<domainbackup");
        // The status of a guest has its job (`qemuDomainObjPrivateXMLFormatBackups` in libvirt's source).
        let status = std::fs::read_to_string(format!("{STATUS_FOLDER}/{}.xml", self.name()));
        if self.virsh.uri == SYSTEM_URI && !status.map_or(true, is_job) {
            return;
        }
        while self.virsh.run_on_domain("backup-dumpxml", &[], STATUS_TIMEOUT).await.is_ok_and(is_job) {
            if begun.elapsed() > BACKUP_TIMEOUT {
                // If this fails, so does the migration, with libvirt's reason.
                let _ = self.virsh.run_on_domain("domjobabort", &[], STATUS_TIMEOUT).await;
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The migration goes on for as long as the rest of the guest's memory shrinks.
    async fn send(&self, to: &str, place: &str, progress: ProgressCallback<'_>) -> Result<(), String> {
        let limit = Duration::from_millis(self.settings.migrate_timeout.0);
        let mut words = vec!["--live", "--p2p", "--auto-converge", "--desturi", place];
        words.extend(self.settings.xml.is_none().then_some("--persistent"));
        let address = lock(&self.host.guest_keeper.replication_addresses).get(to).copied();
        // libvirt adds a free port.
        let route =
            address.map(|ip| if ip.is_ipv6() { format!("tcp://[{ip}]") } else { format!("tcp://{ip}") });
        words.extend(route.iter().flat_map(|route| ["--migrateuri", route]));
        let stalls = async {
            let (mut least, mut since, mut pause) = (u64::MAX, Instant::now(), FIRST_READING);
            while since.elapsed() < limit {
                sleep(pause.min(limit / 4).max(POLL_INTERVAL)).await;
                let asked = Instant::now();
                let job = self
                    .virsh
                    .run_on_domain("domjobinfo", &["--rawstats"], STATUS_TIMEOUT)
                    .await
                    .unwrap_or_default();
                pause = asked.elapsed() * IDLE_PER_READING;
                let field = |name: &str| {
                    job.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
                };
                let Some((total, remaining)) = field("data_total:").zip(field("data_remaining:")) else {
                    continue;
                };
                progress(total, remaining);
                if total > 0 && remaining < least {
                    (least, since) = (remaining, Instant::now());
                }
            }
        };
        let mut sending = pin!(self.virsh.run_on_domain("migrate", &words, UNLIMITED));
        let why = tokio::select! {
            sent = &mut sending => match sent {
                Ok(_) => return Ok(()),
                Err(why) => why,
            },
            () = stalls => format!(
                "the migration has made no progress for {}. The guest may change its memory faster than the network sends it. Try again at a quieter time, or raise `migrate_timeout`",
                self.settings.migrate_timeout
            ),
        };
        // A libvirt that restarts is waited for, because a doubt costs the guest.
        let begun = Instant::now();
        while self.query_state().await.is_err() && begun.elapsed() < limit {
            sleep(RETRY_DELAY).await;
        }
        // This fails, too, if the migration has ended by itself.
        let _ = self.virsh.run_on_domain("domjobabort", &[], STATUS_TIMEOUT).await;
        Err(why)
    }

    /// SAFE-1: whether a migration that has failed has left the guest on this host alone. If the last answer of the other host is lost,
    /// libvirt resumes the guest here, although the guest may run there (`qemuMigrationSrcPerformPeer2Peer3` in libvirt's source).
    async fn is_only_here(&self, place: &str) -> bool {
        let state = self.virsh.run_on_domain("domstate", &["--reason"], STATUS_TIMEOUT).await;
        if state.is_ok_and(|state| was_never_handed_over(&state)) {
            return true;
        }
        // Two guests must not write while the other host is asked.
        let _ = self.virsh.run_on_domain("suspend", &[], STATUS_TIMEOUT).await;
        let ask = ["/usr/bin/virsh", "-q", "-c", place, "list", "--name"].map(str::to_owned);
        match self.unsandboxed_helper.run(&ask, &[], STATUS_TIMEOUT).await {
            Ok((0, running)) if !running.lines().any(|name| name.trim() == self.name()) => {
                self.virsh.run_on_domain("resume", &[], STATUS_TIMEOUT).await.is_ok()
            }
            Ok(_) | Err(_) => false,
        }
    }
}
