//! Runs the cluster of a simulated year, and records every step as a scenario in `.lab`. The scenario is kept
//! for replay if the year fails, and removed if it passes.
//!
//! A *judge* is an independent check of one rule, such as that no data is lost.

use std::fmt::{self, Display};
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use super::events::Placeholders;
use super::judges::{self, Judge};
use super::{HOSTS, folder};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, shell};
use crate::scenario::check::{self, LabMark};
use crate::scenario::{parse, play_step};

/// Copies the files that the steps install on the machines, and assembles the guest's boot sector. The
/// arguments are `tests/year` and the scenario's folder.
const PREPARE_SCENARIO_SCRIPT: &str = "cd \"$2\" && cp \"$1\"/*.py \"$1\"/hardware.toml \"$1\"/prepare \"$1\"/admin \"$1\"/runs . \
    && cp \"$1\"/../machines/guide/prepare prepare-as-guide \
    && as --32 -o counter.o \"$1\"/counter.s && ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o counter counter.o";

pub(super) type StepResult = std::result::Result<(), StepFailure>;

/// A step that has failed.
pub(super) struct StepFailure {
    /// The judge whose check failed, or `None` for any other step, such as an administrator's command that
    /// was refused.
    pub(super) judge: Option<Judge>,
    error: LabError,
}

pub(super) struct YearRun {
    /// The placeholders of the current event.
    pub(super) placeholders: Placeholders,
    lab: Lab,
    mark: LabMark,
    seed: u64,
    started_at: Instant,
    scenario: PathBuf,
    steps: String,
}

impl YearRun {
    /// Sets the cluster up.
    pub(super) fn start(seed: u64) -> Result<Self> {
        let scenario = crate::persistent_dir().join(format!("year-{seed}-{}", std::process::id()));
        shell::make_dir(&scenario)?;
        shell::run(
            "sh",
            &[
                "-c",
                PREPARE_SCENARIO_SCRIPT,
                "sh",
                &folder().display().to_string(),
                &scenario.display().to_string(),
            ],
        )?;
        let started_at = Instant::now();
        let lab = Lab::build(&LabHardware::read(&scenario.join("hardware.toml"))?)?;
        println!("seed {seed}, in {}", lab.dir.display());
        let (placeholders, mark, steps) = Default::default();
        let mut year = Self { placeholders, lab, mark, seed, started_at, scenario, steps };
        year.add_heading("the first day");
        let result = year
            .play(&shell::read(&folder().join("first-day"))?)
            .and_then(|()| judges::check_cluster_settles(&mut year));
        result.map_err(|failure| year.to_error(&failure))?;
        Ok(year)
    }

    pub(super) fn add_heading(&mut self, title: &str) {
        // Print the judges' remarks about actions that they took on the administrator's behalf.
        let remarks = self.lab.dir.join("shared/ledger/remarks");
        if let Ok(text) = fs::read_to_string(&remarks) {
            text.lines().for_each(|line| println!("    {line}"));
            drop(fs::remove_file(remarks));
        }
        println!("{:6.0} s  {title}", self.started_at.elapsed().as_secs_f64());
        self.steps.push_str(&format!("\n# {title}\n"));
    }

    pub(super) fn play(&mut self, steps: &str) -> StepResult {
        for step in parse::parse(&self.placeholders.substitute(steps))? {
            self.steps.push_str(&format!("{}\n", step.text));
            shell::write(&self.scenario.join("steps"), &self.steps, 0o644)?;
            let result = play_step(&mut self.lab, &self.scenario, &mut self.mark, &step).context(&step.text);
            result.map_err(|error| StepFailure { judge: Judge::from_step(&step.text), error })?;
        }
        Ok(())
    }

    /// Plays a step that may fail, and returns whether it succeeded. A failed step is commented out in the
    /// recorded scenario.
    pub(super) fn try_play(&mut self, step: &str) -> bool {
        let step_offset = self.steps.len();
        self.play(step).inspect_err(|_| self.steps.insert_str(step_offset, "# Not so: ")).is_ok()
    }

    /// Returns the host that runs a workload, judging by the hosts' processes instead of Palisade's status.
    pub(super) fn host_of(&self, workload: &str) -> Result<&'static str> {
        let runs_workload = |host: &&str| self.lab.run_shell(host, &format!("runs {workload}")).is_ok();
        HOSTS.into_iter().find(runs_workload).context(format!("a host that runs {workload}"))
    }

    pub(super) fn to_error(&self, failure: &StepFailure) -> LabError {
        let mut states = String::new();
        for host in
            HOSTS.into_iter().filter(|host| self.lab.machine(host).is_ok_and(|host| !host.is_frozen()))
        {
            let output = self.lab.shell_output(
                host,
                "palisade status; journalctl --quiet --no-pager --lines 40 --unit 'palisade*'",
            );
            let text = output.map_or_else(|error| error.to_string(), |output| output.text);
            states.push_str(&format!("--- {host}: status and log\n{text}\n"));
        }
        LabError::new(format!(
            "{}{states}--- the steps\n{}\nseed {}: {failure}\nTo repeat these steps, run: lab play {}",
            self.lab.dump(),
            self.steps,
            self.seed,
            self.scenario.display()
        ))
    }

    /// Checks the invariants that apply to every scenario, and removes the recorded scenario.
    pub(super) fn finish(self) -> Result<()> {
        check::check_invariants(&self.lab).map_err(|error| self.to_error(&error.into()))?;
        fs::remove_dir_all(&self.scenario).context(self.scenario.display())
    }
}

impl StepFailure {
    pub(super) fn headline(&self) -> String {
        self.to_string().lines().next().unwrap_or_default().to_owned()
    }
}

impl From<LabError> for StepFailure {
    fn from(error: LabError) -> Self {
        Self { judge: None, error }
    }
}

impl Display for StepFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.judge {
            Some(judge) => write!(out, "the judge {judge} objects: {}", self.error),
            None => write!(out, "a step has failed: {}", self.error),
        }
    }
}
