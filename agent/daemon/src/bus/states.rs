//! The states that systemd reports for units, unit files and jobs.

use palisade_core::states;

states! {
    /// The `ActiveState` of a unit.
    pub(crate) ActiveState {
        Active = "active",
        Reloading = "reloading",
        Refreshing = "refreshing",
        Activating = "activating",
        Deactivating = "deactivating",
        Maintenance = "maintenance",
        Inactive = "inactive",
        Failed = "failed",
    }
}

states! {
    /// Whether a unit is started at boot, as `systemctl is-enabled` prints it.
    pub(crate) UnitFileState {
        Enabled = "enabled",
        EnabledRuntime = "enabled-runtime",
        Masked = "masked",
        MaskedRuntime = "masked-runtime",
        Disabled = "disabled",
        Static = "static",
        Indirect = "indirect",
        Linked = "linked",
        LinkedRuntime = "linked-runtime",
        Transient = "transient",
        Generated = "generated",
        Alias = "alias",
    }
}

states! {
    /// The type of a queued job.
    pub(crate) SystemdJobType {
        Start = "start",
        Stop = "stop",
        Restart = "restart",
    }
}

states! {
    /// The result of a job. Any other value is the reason for a failure, such as `timeout` or `exit-code`.
    pub(crate) SystemdJobResult {
        Done = "done",
        Failed = "failed",
    }
}
