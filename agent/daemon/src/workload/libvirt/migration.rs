//! Live-migrates a guest (a virtual machine) to another host.
//!
//! libvirt's daemon performs the migration, and continues with it even if `virsh` dies. This module monitors
//! the progress, aborts a migration that has stalled, and after a failure determines whether the destination
//! may be running the guest.

use std::time::Duration;

use palisade_client::guests::GuestStep;
use palisade_libvirt::{DomainState, STATUS_FOLDER, SYSTEM_URI, was_never_handed_over};
use palisade_os::sync::lock;
use tokio::time::{Instant, sleep};

use super::super::driver::{MigrateError, ProgressCallback};
use super::DomainDriver;
use super::{GUEST_STATE_SAVE_TIMEOUT, STATUS_TIMEOUT};

/// The shortest interval at which the progress is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before the first poll. A small guest has finished migrating by then.
const FIRST_POLL_DELAY: Duration = Duration::from_secs(3);
/// The delay between polls, as a multiple of the duration of the last poll. On a busy host, `virsh` takes CPU
/// time from libvirt, which prolongs the guest's final pause.
const POLL_BACKOFF_FACTOR: u32 = 20;
/// The delay between attempts to abort a migration.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long to wait for a backup job to finish before aborting it.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Effectively no timeout, because a migration may take any time as long as it makes progress.
const MIGRATE_COMMAND_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);

impl DomainDriver {
    pub(super) async fn migrate_to(
        &self,
        destination: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<(), MigrateError> {
        if self.poll_state().await.map_err(MigrateError::NotBegun)? != DomainState::Active {
            return Err(MigrateError::NotBegun(format!("{} is paused or not running", self.name())));
        }
        self.wait_for_backup_job().await;
        // The destination needs the guest's latest state in order to take over its definition.
        let prepared = self
            .shared
            .guest_keeper
            .run_step(self.domain(), GuestStep::PrepareMigration, GUEST_STATE_SAVE_TIMEOUT)
            .await;
        if let Err(reason) = prepared {
            self.save_guest_state().await;
            return Err(MigrateError::NotBegun(reason));
        }
        match self.run_migration(destination, progress).await {
            Ok(()) => Ok(()),
            Err(reason) => Err(self.abort_migration(destination, reason).await),
        }
    }

    /// Ends a migration that has failed for `reason`, and finds out where the guest may be running.
    pub(super) async fn abort_migration(&self, destination: &str, reason: String) -> MigrateError {
        // Wait for libvirt in case it is restarting, and then until it has no job left to abort. Before that,
        // the outcome is uncertain, and the guest would have to be killed.
        let timeout = Duration::from_millis(self.settings.migrate_timeout.0);
        let started_at = Instant::now();
        while (self.query_state().await.is_err()
            || self.virsh.run_on_domain("domjobabort", &[], STATUS_TIMEOUT).await.is_ok())
            && started_at.elapsed() < timeout
        {
            sleep(RETRY_DELAY).await;
        }
        if !self.runs_only_on_source(&libvirt_uri_of(destination)).await {
            return MigrateError::MayRunOnTarget(reason);
        }
        // This registers the snapshots again, which were removed from libvirt's list for the migration.
        self.save_guest_state().await;
        MigrateError::StillRunsOnSource(reason)
    }

    /// Waits for a running backup job, because libvirt refuses to migrate during one. Palisade's own backup
    /// jobs notice that the workload is moving, and end by themselves.
    async fn wait_for_backup_job(&self) {
        let started_at = Instant::now();
        let has_backup_job = |job: String| job.contains("<domainbackup");
        // The status file lists any backup job (`qemuDomainObjPrivateXMLFormatBackups` in libvirt's source),
        // which saves running `virsh` in the usual case.
        let status = std::fs::read_to_string(format!("{STATUS_FOLDER}/{}.xml", self.name()));
        if self.virsh.uri == SYSTEM_URI && !status.map_or(true, has_backup_job) {
            return;
        }
        while self.virsh.run_on_domain("backup-dumpxml", &[], STATUS_TIMEOUT).await.is_ok_and(has_backup_job)
        {
            if started_at.elapsed() > BACKUP_TIMEOUT {
                // An error is ignored, because the migration then fails and libvirt reports why.
                let _ = self.virsh.run_on_domain("domjobabort", &[], STATUS_TIMEOUT).await;
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the migration, and gives up once the amount of memory left to send stops shrinking.
    async fn run_migration(&self, destination: &str, progress: ProgressCallback<'_>) -> Result<(), String> {
        let stall_timeout = Duration::from_millis(self.settings.migrate_timeout.0);
        let destination_uri = libvirt_uri_of(destination);
        let mut arguments = vec!["--live", "--p2p", "--auto-converge", "--desturi", &destination_uri];
        if self.settings.xml.is_none() {
            arguments.push("--persistent");
        }
        let address = lock(&self.shared.guest_keeper.replication_addresses).get(destination).copied();
        // The URI has no port, so that libvirt chooses a free one.
        let migration_uri =
            address.map(|ip| if ip.is_ipv6() { format!("tcp://[{ip}]") } else { format!("tcp://{ip}") });
        if let Some(uri) = &migration_uri {
            arguments.extend(["--migrateuri", uri]);
        }
        tokio::select! {
            result = self.virsh.run_on_domain("migrate", &arguments, MIGRATE_COMMAND_TIMEOUT) => result.map(drop),
            () = self.wait_until_stalled(stall_timeout, progress) => Err(format!(
                "the migration has made no progress for {}. The VM may be changing its memory faster than the network can transfer it. Try again at a quieter time, or raise `migrate_timeout`",
                self.settings.migrate_timeout
            )),
        }
    }

    /// Passes the progress of the migration to `progress`, and returns once the remaining memory has not
    /// reached a new minimum for `stall_timeout`.
    async fn wait_until_stalled(&self, stall_timeout: Duration, progress: ProgressCallback<'_>) {
        let mut least_remaining = u64::MAX;
        let mut last_progress = Instant::now();
        let mut delay = FIRST_POLL_DELAY;
        while last_progress.elapsed() < stall_timeout {
            sleep(delay.min(stall_timeout / 4).max(POLL_INTERVAL)).await;
            let poll_started_at = Instant::now();
            let job = self
                .virsh
                .run_on_domain("domjobinfo", &["--rawstats"], STATUS_TIMEOUT)
                .await
                .unwrap_or_default();
            delay = poll_started_at.elapsed() * POLL_BACKOFF_FACTOR;
            let field =
                |name: &str| job.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
            let Some(total) = field("data_total:") else { continue };
            let Some(remaining) = field("data_remaining:") else { continue };
            progress(total, remaining);
            if total > 0 && remaining < least_remaining {
                least_remaining = remaining;
                last_progress = Instant::now();
            }
        }
    }

    /// SAFE-1: whether a failed migration has left the guest running on this host only. If the destination's
    /// final reply is lost, libvirt resumes the guest here although it may also run there
    /// (`qemuMigrationSrcPerformPeer2Peer3` in libvirt's source).
    async fn runs_only_on_source(&self, destination_uri: &str) -> bool {
        let state = self.virsh.run_on_domain("domstate", &["--reason"], STATUS_TIMEOUT).await;
        if state.is_ok_and(|state| was_never_handed_over(&state)) {
            return true;
        }
        // Pause the guest while the destination is asked, so that two instances cannot write to the same
        // disk.
        let _ = self.virsh.run_on_domain("suspend", &[], STATUS_TIMEOUT).await;
        let list_command =
            ["/usr/bin/virsh", "-q", "-c", destination_uri, "list", "--name"].map(str::to_owned);
        match self.unsandboxed_helper.run(&list_command, &[], STATUS_TIMEOUT).await {
            Ok((0, running)) if !running.lines().any(|name| name.trim() == self.name()) => {
                self.virsh.run_on_domain("resume", &[], STATUS_TIMEOUT).await.is_ok()
            }
            Ok(_) | Err(_) => false,
        }
    }
}

fn libvirt_uri_of(host: &str) -> String {
    format!("qemu+ssh://{host}/system")
}
