//! The syntax tree of a scenario's `steps` file. Each line is either an action or a condition to check.
//!
//! In network actions, an *endpoint* is a host (`a`), one link of a host (`a/1`), a BMC (`bmc-a`), `broker`
//! or `witness`.
//!
//! ```text
//! kill a                                  # takes the links down and kills every process
//! wait db runs on b within 5s             # must become true
//! expect c not fenced                     # must be true now (since `mark`, or since the start)
//! always quorate b c for 3s               # must stay true
//! ```

use std::time::Duration;

/// One line of a `steps` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScenarioStep {
    /// The line number, starting at 1.
    pub line: usize,
    /// The text of the line.
    pub text: String,
    /// The parsed action or condition.
    pub kind: StepKind,
}

/// What a step does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepKind {
    /// Carries out an action.
    Do(ScenarioAction),
    /// Waits for a condition, which is expected to hold within the duration.
    WaitFor(Condition, Duration),
    /// Checks a condition once.
    Expect(Condition),
    /// Checks that a condition holds for the whole duration.
    ExpectThroughout(Condition, Duration),
}

/// An operator's action or a fault that a step applies to the lab.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScenarioAction {
    /// Cuts the power of these hosts simultaneously.
    Kill(Vec<String>),
    /// Cuts the power of these hosts one after another.
    PowerOff(Vec<String>),
    /// Powers these hosts on.
    Boot(Vec<String>),
    /// Makes the host hang until it is thawed.
    Freeze(String),
    /// Lets a frozen host continue.
    Thaw(String),
    /// Cuts all traffic between the first endpoint and the others, in both directions.
    Cut(String, Vec<String>),
    /// Deletes all rules of the host's firewall.
    FlushFirewall(String),
    /// Cuts the traffic from the first endpoint to the second.
    CutOneWay(String, String),
    /// Drops this percentage of the traffic from the first endpoint to the second.
    LosePackets(u32, String, String),
    /// Unplugs the network cables of these hosts simultaneously.
    Unplug(Vec<String>),
    /// Removes the network faults of one endpoint, or of all endpoints.
    Heal(Option<String>),
    /// Changes the behaviour of the host's BMC.
    Bmc(String, BmcAction),
    /// Acts on the host's agent, leaving the rest of the host alone.
    Agent(String, AgentAction),
    /// Stops or starts the witness or the broker.
    Service(ServiceKind, ServiceAction),
    /// Installs a configuration that includes all hosts, and tells every agent to reload.
    LoadFullConfig,
    /// Moves the host's disk to another machine, which has a different DMI UUID.
    SwapMachine(String),
    /// Injects or removes a fault in the host's separate disk.
    Disk(String, DiskAction),
    /// Captures the packets between the hosts for this long, as an intruder could.
    CapturePackets(Duration),
    /// Sends the captured packets again.
    ReplayPackets,
    /// Sends truncated and altered copies of the captured packets, and random data.
    SendCorruptedPackets,
    /// Copies a file into a host's `/etc/palisade`.
    InstallFile {
        /// The source path, relative to the scenario's directory.
        file: String,
        /// The destination host.
        host: String,
        /// The destination file name.
        name: String,
        /// The permission bits of the new file.
        mode: u32,
    },
    /// Starts scanning the hosts' processes for leaked secrets.
    WatchSecrets,
    /// Measures the resource usage of the agents and the witness for this long, and checks it against the
    /// budgets.
    MeasureResources(Duration),
    /// Runs a shell command on the host. Background processes keep running until the host is powered off.
    RunShell(String, String),
    /// Runs the commands in a section of a how-to page.
    FollowHowTo {
        /// The page's file name, without `.md`.
        page: String,
        /// The heading of the section.
        heading: String,
        /// If set, all commands run on this host instead of the hosts in their prompts.
        host: Option<String>,
    },
    /// Waits for this long.
    Sleep(Duration),
    /// Sets the *mark*: later conditions ignore the events before this step.
    SetMark,
}

/// A change in the behaviour of a BMC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BmcAction {
    /// Each power command takes this long.
    Delay(Duration),
    /// Power commands are accepted immediately, but take effect only after this delay.
    SwitchesAfter(Duration),
    /// The next readings, up to this number, report "off" regardless of the power state.
    ReadsOff(u32),
    /// Sets the state bits of the named sensor.
    SetSensor(String, u16),
    /// Power commands are accepted but ignored.
    AckWithoutActing,
    /// Power commands fail.
    Fail,
    /// Removes all delays, wrong answers, command failures and network faults.
    BehaveNormally,
    /// Cuts the BMC's own power, which ends its sessions and any command in progress.
    Unplug,
    /// Restores the BMC's power.
    PlugIn,
    /// Cuts the network between the BMC and all hosts.
    Unreachable,
    /// Changes the password without updating the hosts' configuration.
    RotatePassword,
}

/// What happens to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskAction {
    /// Fills the disk completely.
    Fill,
    /// Frees the space that `Fill` used.
    Free,
    /// Makes every write block without an error.
    Hang,
    /// Lets blocked writes continue.
    Resume,
    /// Makes every write fail.
    Fail,
    /// Replaces a failed disk with a repaired copy.
    Replace,
}

/// What happens to an agent's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentAction {
    /// A planned restart (`systemctl restart`).
    Restart,
    /// SIGKILL; the supervisor starts it again.
    Crash,
    /// SIGSTOP. The rest of the host, including its watchdog, keeps running.
    Hang,
    /// Installs the binaries under test, and then does a planned restart.
    Upgrade,
    /// `systemctl stop`.
    Stop,
    /// `systemctl start`.
    Start,
    /// `systemctl reload`.
    Reload,
}

/// A service outside the hosts that a step can control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    /// The witness.
    Witness,
    /// The broker.
    Broker,
}

/// What happens to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceAction {
    /// Kills the service.
    Stop,
    /// Starts the service.
    Start,
    /// Kills the service and starts it again.
    Restart,
}

/// A statement about the cluster that a step checks. Conditions about journals and BMC commands consider only
/// the events since the last [mark](ScenarioAction::SetMark).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// All of these hosts report that they have quorum.
    Quorate(Vec<String>),
    /// All of these hosts answer, and report that they have no quorum.
    NotQuorate(Vec<String>),
    /// Exactly one of these hosts reports that it has quorum.
    OneQuorate(Vec<String>),
    /// At most one of these hosts reports that it has quorum.
    AtMostOneQuorate(Vec<String>),
    /// Each of these hosts can be fenced: the agent that would fence it is ready, and has tested its fence
    /// devices.
    Armed(Vec<String>),
    /// The listed hosts are exactly the membership view of the host in the second field.
    HasView(Vec<String>, String),
    /// The workload runs on exactly one host, which is among those listed.
    RunsOn(String, Vec<String>),
    /// The workload runs nowhere.
    RunsNowhere(String),
    /// The workload's process from the last mark is still running, and no other has started since.
    WorkloadUndisturbed(String),
    /// A journal records that the host's BMC reported it as off.
    Fenced(String),
    /// The BMCs of these hosts received no power-off command, and no journal records them as powered off.
    NotFenced(Vec<String>),
    /// The first host can (`true`) or cannot (`false`) reach the second.
    Reaches(String, String, bool),
    /// The switch port is open (`true`) or closed (`false`) according to the kernel.
    SwitchPortOpen(String, bool),
    /// Exactly one of these hosts was fenced.
    OneFenced(Vec<String>),
    /// A journal records that the host is dead, with the kind of proof in the second field.
    ProvenDead(String, String),
    /// No journal records that the host is dead.
    NotProvenDead(String),
    /// At least one of these hosts wrote a record of this kind that contains this text.
    JournalContains(Vec<String>, String, String),
    /// The host's journal records the beginning of this alarm.
    RaisesAlarm(String, ExpectedAlarm),
    /// The host's journal records the end of this alarm.
    ClearsAlarm(String, ExpectedAlarm),
    /// The host reports this state in JSON.
    ReportsState(String, ExpectedState),
    /// This shell command ends with status 0 on the host.
    CommandSucceeds(String, String),
    /// The host reports the named health probe as `healthy`, `degraded`, `failed` or `unknown`.
    ProbeIs(String, String, String),
    /// The host's agent has requested an immediate reboot.
    Reboots(String),
    /// The host's agent has not requested a reboot.
    NeverReboots(String),
    /// The host's kernel log, to which only its agent writes, contains this text.
    ConsoleShows(String, String),
    /// The host wrote no record of this kind.
    JournalLacks(String, String),
    /// Monitoring has received every record in these hosts' journals, in order, ignoring duplicates.
    MonitoringHasAllRecords(Vec<String>),
    /// The host's metrics show that it has dropped packets for this reason.
    CountsDroppedPackets(String, String),
    /// The output of `palisade why VICTIM --all` contains a text. The fields are the victim, the host to
    /// ask, and the text.
    WhyOutputContains(String, String, String),
    /// Like `WhyOutputContains`, but the summary must start with the text, in which `...` matches anything.
    /// Further texts, each after ` | `, may be anywhere in the summary.
    WhyOutputBegins(String, String, String),
    /// Like `WhyOutputBegins`, for two hosts. The victim is the one that was fenced or, failing that, has no
    /// quorum. The other host is asked.
    WhyOutputForLoser(Vec<String>, String),
    /// On the host, `palisade` with these arguments exits with this code, and its output contains this text.
    CliResult(String, Vec<String>, i32, String),
    /// No secret has appeared in the arguments or environment of any process, or in the files that the agents
    /// write.
    SecretsHidden,
    /// Like `SecretsHidden`, except that this third-party program must have exposed a secret in its arguments
    /// or environment.
    SecretsLeakedOnlyBy(String),
    /// All of these hosts are powered on.
    PoweredOn(Vec<String>),
    /// All of these hosts are powered off.
    PoweredOff(Vec<String>),
}

/// A state that `palisade` reports with `--json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedState {
    /// A row of `palisade replica list`.
    Replica(ExpectedReplica),
    /// A row of `palisade workload list`.
    Workload(ExpectedPlacement),
    /// The name of a workload, and its state on the reporting host.
    LocalWorkload(String, String),
    /// A row of `palisade guest list`.
    Guest(ExpectedPlacement),
    /// The name of a host, and its state.
    Host(String, String),
    /// The reporting host has this alarm.
    Alarm(ExpectedAlarm),
    /// The reporting host does not have this alarm.
    NoAlarm(ExpectedAlarm),
}

/// One replica of a workload's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedReplica {
    /// The name of the workload.
    pub workload: String,
    /// The host of the replica. `None` accepts every host.
    pub host: Option<String>,
    /// `primary` or `standby`.
    pub role: String,
    /// What must be true in addition to the role.
    pub state: ExpectedReplicaState,
}

/// What a step expects of a replica in addition to its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedReplicaState {
    /// Only the role is checked.
    Any,
    /// The replica has every acknowledged write, and its host reports that it can take over.
    InSync,
    /// The replica has every acknowledged write, but its host reports that it cannot take over.
    CannotTakeOver,
    /// The promotion to primary has finished. The role `primary` alone means only that the workload runs on
    /// the replica's host.
    Promoted,
}

/// Where a workload or a guest runs, and where else it could.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedPlacement {
    /// The name of the workload.
    pub name: String,
    /// The workload's state, such as `running`.
    pub state: String,
    /// The host that runs the workload, or `None` if no host does.
    pub host: Option<String>,
    /// The other hosts that could run the workload, in order. `None` accepts any list.
    pub failover_targets: Option<Vec<String>>,
}

/// A pattern that matches alarms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedAlarm {
    /// The alarm's code, such as `fence_failed`.
    pub code: String,
    /// The hosts, workloads, fence devices or probes that the alarm must be about.
    pub subjects: Vec<String>,
    /// Text that the alarm's message must contain, to tell apart causes that share a code. Empty accepts any
    /// message.
    pub text: String,
}
