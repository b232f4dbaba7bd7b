//! Describes how a family of control programs, such as init scripts or OCF resource agents, communicates
//! through exit statuses and environment variables.

/// The exit statuses and environment variables of a family of programs. An exit status that is not listed
/// here leaves the state unknown.
pub(in crate::workload) struct ProgramConventions {
    pub(in crate::workload) running_codes: &'static [i32],
    pub(in crate::workload) stopped_code: i32,
    /// The status for a part that has failed. Its stop program must run before the part may start on any
    /// host.
    pub(in crate::workload) failed_code: Option<i32>,
    /// The statuses for a part that cannot run on this host, for example because a dependency is not
    /// installed.
    pub(in crate::workload) cannot_run_codes: &'static [i32],
    /// The name and value of the variable that tells the status program that the part was started on this
    /// host. Without the variable, the program may report a part that it cannot find as stopped.
    pub(in crate::workload) started_variable: Option<(&'static str, &'static str)>,
    /// The name of the variable that tells a program its timeout, in milliseconds.
    pub(in crate::workload) timeout_variable: Option<&'static str>,
}

impl ProgramConventions {
    /// Whether `status` is an init script's report that its service is dead, but has left a pid file (1) or a
    /// lock file (2) behind.
    pub(super) fn reports_dead(&self, status: i32) -> bool {
        self.failed_code.is_none() && matches!(status, 1 | 2)
    }
}

/// The conventions for init scripts in the Linux Standard Base.
pub(in crate::workload) const LSB: &ProgramConventions = &ProgramConventions {
    running_codes: &[0],
    stopped_code: 3,
    failed_code: None,
    cannot_run_codes: &[],
    started_variable: None,
    timeout_variable: None,
};
