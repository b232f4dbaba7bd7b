//! The cluster of a year, and the steps that it has been through. They are kept as a scenario in `.lab`, until the year has passed.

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

/// Copies the files that the steps lay on the machines, and assembles the guest. Its arguments are `tests/year` and the scenario's folder.
const GATHER: &str = "cd \"$2\" && cp \"$1\"/*.py \"$1\"/hardware.toml \"$1\"/prepare \"$1\"/admin \"$1\"/runs . \
    && cp \"$1\"/../machines/guide/prepare prepare-as-guide \
    && as --32 -o counter.o \"$1\"/counter.s && ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o counter counter.o";

pub(super) type StepResult = std::result::Result<(), StepFailure>;

/// A step that has failed.
pub(super) struct StepFailure {
    /// `None`: the step does not belong to a judge. An example is a command of the administrator that was refused.
    pub(super) judge: Option<Judge>,
    trouble: LabError,
}

pub(super) struct YearRun {
    /// Those of the present event.
    pub(super) placeholders: Placeholders,
    lab: Lab,
    mark: LabMark,
    seed: u64,
    begun: Instant,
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
            &["-c", GATHER, "sh", &folder().display().to_string(), &scenario.display().to_string()],
        )?;
        let begun = Instant::now();
        let lab = Lab::build(&LabHardware::read(&scenario.join("hardware.toml"))?)?;
        println!("seed {seed}, in {}", lab.dir.display());
        let (names, mark, steps) = Default::default();
        let mut story = Self { placeholders: names, lab, mark, seed, begun, scenario, steps };
        story.add_heading("the first day");
        let played = story
            .play(&shell::read(&folder().join("first-day"))?)
            .and_then(|()| judges::check_calm(&mut story));
        played.map_err(|failure| story.to_error(&failure))?;
        Ok(story)
    }

    pub(super) fn add_heading(&mut self, title: &str) {
        // What a judge has done in the administrator's place.
        let remarks = self.lab.dir.join("shared/ledger/remarks");
        if let Ok(text) = fs::read_to_string(&remarks) {
            text.lines().for_each(|line| println!("    {line}"));
            drop(fs::remove_file(remarks));
        }
        println!("{:6.0} s  {title}", self.begun.elapsed().as_secs_f64());
        self.steps.push_str(&format!("\n# {title}\n"));
    }

    pub(super) fn play(&mut self, steps: &str) -> StepResult {
        for step in parse::parse(&self.placeholders.substitute(steps))? {
            self.steps.push_str(&format!("{}\n", step.text));
            shell::write(&self.scenario.join("steps"), &self.steps, 0o644)?;
            let played = play_step(&mut self.lab, &self.scenario, &mut self.mark, &step).context(&step.text);
            played.map_err(|trouble| StepFailure { judge: Judge::from_step(&step.text), trouble })?;
        }
        Ok(())
    }

    /// Plays a step that may fail. It then becomes a comment in the scenario.
    pub(super) fn try_play(&mut self, step: &str) -> bool {
        let begin = self.steps.len();
        self.play(step).inspect_err(|_| self.steps.insert_str(begin, "# Not so: ")).is_ok()
    }

    /// By the processes of the hosts, and not by what Palisade says.
    pub(super) fn host_of(&self, workload: &str) -> Result<&'static str> {
        let runs = |host: &&str| self.lab.run_shell(host, &format!("runs {workload}")).is_ok();
        HOSTS.into_iter().find(runs).context(format!("a host that runs {workload}"))
    }

    pub(super) fn to_error(&self, failure: &StepFailure) -> LabError {
        let mut states = String::new();
        for host in
            HOSTS.into_iter().filter(|host| self.lab.machine(host).is_ok_and(|host| !host.is_frozen()))
        {
            let told = self.lab.shell_output(
                host,
                "palisade status; journalctl --quiet --no-pager --lines 40 --unit 'palisade*'",
            );
            let text = told.map_or_else(|trouble| trouble.to_string(), |told| told.text);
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

    /// Checks what holds in every scenario, and removes the scenario.
    pub(super) fn finish(self) -> Result<()> {
        check::check_invariants(&self.lab).map_err(|trouble| self.to_error(&trouble.into()))?;
        fs::remove_dir_all(&self.scenario).context(self.scenario.display())
    }
}

impl StepFailure {
    pub(super) fn headline(&self) -> String {
        self.to_string().lines().next().unwrap_or_default().to_owned()
    }
}

impl From<LabError> for StepFailure {
    fn from(trouble: LabError) -> Self {
        Self { judge: None, trouble }
    }
}

impl Display for StepFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.judge {
            Some(judge) => write!(out, "the judge {judge} objects: {}", self.trouble),
            None => write!(out, "a step has failed: {}", self.trouble),
        }
    }
}
