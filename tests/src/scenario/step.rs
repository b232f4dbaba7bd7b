//! The language of a scenario's `steps`: one line, one thing that a person does or one thing that has to be so.
//!
//! ```text
//! kill a                                  # wires out and every process killed at once
//! wait db runs on b within 5s             # has to become so
//! expect c not fenced                     # has to be so now (since `mark`, or since the start)
//! always quorate b c for 3s               # has to stay so
//! ```

use std::time::Duration;

/// One line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScenarioStep {
    /// Its number in the file, from 1.
    pub line: usize,
    /// As written.
    pub text: String,
    /// What it means.
    pub kind: StepKind,
}

/// What a line means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepKind {
    /// Somebody does something.
    Do(ScenarioAction),
    /// It becomes so within the time.
    WaitFor(Condition, Duration),
    /// It is so.
    Expect(Condition),
    /// It is so, and stays so for the time.
    ExpectThroughout(Condition, Duration),
}

/// What a person, an accident or the weather does to the lab.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScenarioAction {
    /// Wires out and every process killed, at once.
    Kill(Vec<String>),
    /// The power goes, the wires stay.
    PowerOff(Vec<String>),
    /// Somebody presses the power button.
    Boot(Vec<String>),
    /// The host hangs until it is thawed.
    Freeze(String),
    /// It goes on.
    Thaw(String),
    /// Both directions between one end and others.
    Cut(String, Vec<String>),
    /// Takes every rule of a host's firewall away.
    FlushFirewall(String),
    /// What one end sends to another no longer arrives.
    CutOneWay(String, String),
    /// Loses this share of what one end sends to another.
    LosePackets(u32, String, String),
    /// Pulls the cables of these hosts at one instant.
    Unplug(Vec<String>),
    /// Mends all wires, or one end's.
    Heal(Option<String>),
    /// A BMC's knob.
    Bmc(String, BmcAction),
    /// Something happens to the agent's process alone.
    Agent(String, AgentAction),
    /// Something happens to the witness or the broker.
    Service(ServiceKind, ServiceAction),
    /// The file that names every host is laid out, and every agent told to load it.
    LoadFullConfig,
    /// The host's disk moves into another machine.
    SwapMachine(String),
    /// Something happens to a host's own disk.
    Disk(String, DiskAction),
    /// An intruder listens to what hosts send to one another.
    CapturePackets(Duration),
    /// And sends all of it again.
    ReplayPackets,
    /// And sends it cut short, altered, and random bytes.
    SendCorruptedPackets,
    /// A file of the scenario is laid in a host's /etc/palisade with this mode.
    InstallFile {
        /// The file, from the scenario's folder.
        file: String,
        /// On which host.
        host: String,
        /// Under which name.
        name: String,
        /// With which mode.
        mode: u32,
    },
    /// From here on it is looked at whether a host shows a secret.
    WatchSecrets,
    /// Every agent's and the witness's memory and processor time are measured and held against the budgets.
    MeasureResources(Duration),
    /// A shell on a host runs this; what it leaves in the background stays there until the host's power goes.
    RunShell(String, String),
    /// A reader follows a section of a how-to page.
    FollowHowTo {
        /// The name of its file, without `.md`.
        page: String,
        /// The heading of the section.
        heading: String,
        /// The host that takes the place of those in the prompts.
        host: Option<String>,
    },
    /// Time goes by.
    Sleep(Duration),
    /// `since` starts again here.
    SetMark,
}

/// What a BMC is made to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BmcAction {
    /// Its chassis takes that long for an order.
    Delay(Duration),
    /// Accepts orders at once, and carries them out so much later.
    SwitchesAfter(Duration),
    /// Its next readings say `off`, whatever is so.
    ReadsOff(u32),
    /// The sensor of this name has the states of these bits.
    SetSensor(String, u16),
    /// Accepts orders, does nothing.
    AckWithoutActing,
    /// Fails orders.
    Fail,
    /// Obeys again.
    BehaveNormally,
    /// Loses its own power: sessions and orders in progress are gone.
    Unplug,
    /// Comes back.
    PlugIn,
    /// Its wire is cut from every host.
    Unreachable,
    /// Somebody gives its user another password, and tells nobody.
    RotatePassword,
}

/// What happens to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskAction {
    /// To the last byte.
    Fill,
    /// There is room again.
    Free,
    /// Every write waits, without an error.
    Hang,
    /// Writes come through again.
    Resume,
    /// Every write fails.
    Fail,
    /// A new disk has the content of the one that has failed.
    Replace,
}

/// What happens to an agent's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentAction {
    /// A planned restart (`systemctl restart`).
    Restart,
    /// SIGKILL; the supervisor starts it again.
    Crash,
    /// SIGSTOP. The rest of the host, with its watchdog, runs on.
    Hang,
    /// Another binary is laid in place, then a planned restart.
    Upgrade,
    /// `systemctl stop`.
    Stop,
    /// `systemctl start`.
    Start,
    /// `systemctl reload`.
    Reload,
}

/// Which service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    /// The witness.
    Witness,
    /// The broker.
    Broker,
}

/// What happens to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceAction {
    /// Killed.
    Stop,
    /// Started.
    Start,
    /// Killed and started.
    Restart,
}

/// Something that is so, or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// These agents say that they hold a quorum.
    Quorate(Vec<String>),
    /// These agents answer and say that they hold none.
    NotQuorate(Vec<String>),
    /// Exactly one of these says that it holds a quorum.
    OneQuorate(Vec<String>),
    /// At most one of these says so.
    AtMostOneQuorate(Vec<String>),
    /// For each of these, the one that would fence it has proven the path, and names nothing that is not armed.
    Armed(Vec<String>),
    /// The last host's view is exactly the hosts before it.
    HasView(Vec<String>, String),
    /// The workload runs on exactly one host, one of these.
    RunsOn(String, Vec<String>),
    /// The workload runs nowhere.
    RunsNowhere(String),
    /// The process that ran at the last mark still runs, and no other has since.
    WorkloadUndisturbed(String),
    /// Off was read from the host's BMC, says a survivor's journal.
    Fenced(String),
    /// No BMC was told to switch these off, and nobody holds a proof from their BMC.
    NotFenced(Vec<String>),
    /// Something on the first host reaches the second one, or nothing does.
    Reaches(String, String, bool),
    /// This port of the switch is open, or closed, whatever its agent says.
    SwitchPortOpen(String, bool),
    /// Exactly one of these was fenced.
    OneFenced(Vec<String>),
    /// A journal holds this proof about a host.
    ProvenDead(String, String),
    /// Nobody holds any proof about this host.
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
    /// The host finds its probe so: `healthy`, `degraded`, `failed` or `unknown`.
    ProbeIs(String, String, String),
    /// The host has told its kernel to reboot at once.
    Reboots(String),
    /// It has not.
    NeverReboots(String),
    /// The console of this host shows these words, written by nobody but its agent.
    ConsoleShows(String, String),
    /// It wrote no such record.
    JournalLacks(String, String),
    /// Central monitoring has heard every record of these hosts' journals, in their order, each once by its id.
    MonitoringHasAllRecords(Vec<String>),
    /// The host has dropped packets for this reason, say its metrics.
    CountsDroppedPackets(String, String),
    /// `palisade why VICTIM` on a host contains these words.
    WhyOutputContains(String, String, String),
    /// The first line of `palisade why VICTIM` on a host begins so; `...` stands for any words between.
    WhyOutputBegins(String, String, String),
    /// The first line of `palisade why` about whichever of two was fenced, or else has no quorum, asked on the other one.
    WhyOutputForLoser(Vec<String>, String),
    /// `palisade ARGS` on a host exits with this code and its words contain these.
    CliResult(String, Vec<String>, i32, String),
    /// No process of a host had one of its secrets in its arguments or environment, and none stands in what the agents wrote down.
    SecretsHidden,
    /// Only this program, which is none of ours, had one, and it did; none stands in what the agents wrote down.
    SecretsLeakedOnlyBy(String),
    /// The host has power.
    PoweredOn(Vec<String>),
    /// It has none.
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
    /// What must be true beside the role.
    pub state: ExpectedReplicaState,
}

/// What a step demands of a replica beside its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedReplicaState {
    /// Only the role counts.
    Any,
    /// It has every acknowledged write, and its host reports that it can take over.
    InSync,
    /// It has every acknowledged write, and its host reports that it cannot take over.
    CannotTakeOver,
    /// Its keeper reports that it is the primary. The role alone only says that the workload runs on its host.
    Promoted,
}

/// Where a workload or a guest runs, and where else it could.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedPlacement {
    /// The name of the workload.
    pub name: String,
    /// Its state, such as `running`.
    pub state: String,
    /// The host that runs it. `None` if no host does.
    pub host: Option<String>,
    /// The other hosts that could run it, in their order. `None` accepts every list.
    pub failover_targets: Option<Vec<String>>,
}

/// An alarm, as programs identify it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedAlarm {
    /// Its code, such as `fence_failed`.
    pub code: String,
    /// Names that its subject must have: of a host, a workload, a fence device or a probe.
    pub subjects: Vec<String>,
    /// A part of its sentence, for a cause that the code does not tell. Empty accepts every sentence.
    pub text: String,
}
