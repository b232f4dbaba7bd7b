//! The command line of the *lab*, which simulates a cluster on this machine. It runs scenarios, benchmarks
//! and the demonstration. See `lab --help`.
//!
//! The lab also starts this program with hidden subcommands to simulate parts of a cluster, such as a host's
//! init process or a BMC's chassis.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use palisade_tests::lab::error::{Context, Result};
use palisade_tests::lab::hardware::LabHardware;
use palisade_tests::lab::{
    Lab, bmc, cleanup, host_init, postgres, power, shell, switch_ports, wait, watchdog, workload,
};
use palisade_tests::measure::{
    backups, bench, clients, databases, demo, disasters, drill_verdicts, drills, failures, hangs,
    host_resources, pacemaker, plans, quiet_run, scsi, sites, throughput, ups, year_of_events,
};
use palisade_tests::scenario::{self, parse};
use palisade_tests::suite::label::TestLabel;
use palisade_tests::suite::results::TestResults;
use palisade_tests::suite::selection::TestSelection;
use palisade_tests::{guests, machines, suite};

/// A lab of real agents, BMCs, broker and witness on this machine.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// The demonstration: a pulled cable harms nothing. Then a host hangs, is fenced, and its workload comes back.
    Demo {
        /// Also lists each step of the failover.
        #[arg(long)]
        records: bool,
        /// Starts a cluster with a web service, a database and the web UI instead, and opens a shell to play with it.
        #[arg(long, conflicts_with = "records")]
        stay: bool,
    },
    /// Used by the demonstration's shell: plays scenario steps in its lab.
    #[command(hide = true)]
    DemoSteps {
        /// The lab's directory.
        dir: PathBuf,
        /// The steps.
        #[arg(required = true)]
        steps: Vec<String>,
    },
    /// Used by the demonstration's shell: runs a command on the first working host.
    #[command(hide = true)]
    DemoEnter {
        /// The lab's directory.
        dir: PathBuf,
        /// The hosts.
        #[arg(required = true)]
        hosts: Vec<String>,
        /// The command.
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Measures recovery times, an agent's resource use among eight hosts, the witness with 1,000 clusters, and BMC commands compared
    /// with ipmitool and fence_ipmilan.
    Bench {
        /// Deaths per row.
        #[arg(long, default_value_t = 10)]
        deaths: usize,
        /// Only the recovery from the death of a host.
        #[arg(long)]
        recovery: bool,
        /// Only the clients of an address, beside keepalived and Pacemaker.
        #[arg(long)]
        clients: bool,
        /// Only a service that hangs, beside Pacemaker.
        #[arg(long)]
        hangs: bool,
        /// Only a stopped unit, a disk that hangs, a pulled cord, a lost site, a slow BMC, a loss of power and a pulled cable, or some of these.
        #[arg(long, num_args = 0..)]
        failures: Option<Vec<failures::FailureKind>>,
        /// Only what an agent uses: among eight hosts, and with ten workloads of five parts.
        #[arg(long)]
        agent: bool,
        /// Only what all processes use on an idle host with a database, a guest, jobs and the web UI, in as many turns as `--deaths`.
        #[arg(long)]
        host: bool,
        /// Only the fence devices, beside other tools.
        #[arg(long)]
        devices: bool,
        /// Only the witness: 10,000 asks a second, and its memory.
        #[arg(long, conflicts_with = "devices")]
        witness: bool,
        /// Only Pacemaker with sbd: the recovery from a host whose watchdog is all that proves it off.
        #[arg(long, conflicts_with_all = ["devices", "witness"])]
        pacemaker: bool,
    },
    /// Interrupts restores and restore tests of real backups at random moments.
    Backups {
        /// How many.
        #[arg(long, default_value_t = 4)]
        broken: usize,
        /// Repeats the moments of a run.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Compares backups and restores with the tools alone instead, in so many turns.
        #[arg(long)]
        speed: Option<usize>,
        /// The size of the files for that. With little data, the difference is the time that Palisade needs for itself.
        #[arg(long, default_value_t = 2000, requires = "speed")]
        mib: u64,
        /// Compares only this work.
        #[arg(long, requires = "speed", value_parser = backups::MEASURED_OPERATIONS)]
        only: Option<String>,
    },
    /// Runs two replicas of a real PostgreSQL database while an administrator works, and hosts crash, hang, are partitioned and return.
    Databases {
        /// How many rounds.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Repeats the work and the faults of a run.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// The fence budget in the rounds. With the default of two hosts, most hosts that hang or are partitioned are not switched off.
        #[arg(long, conflicts_with_all = ["throughput", "deaths", "hangs"])]
        budget: Option<u8>,
        /// On a busy machine: a takeover in the rounds may take so much longer than `palisade copy list` has promised.
        #[arg(long, default_value = "0s", value_parser = |text: &str| parse::parse_duration(text))]
        slack: Duration,
        /// Every round has faults, and nothing else.
        #[arg(long)]
        only_faults: bool,
        /// Loads so many MiB over a link of 100 Mbit/s instead, while the standby has to count.
        #[arg(long, value_name = "MIB", conflicts_with_all = ["budget", "throughput", "deaths", "hangs", "restarts"])]
        load: Option<u64>,
        /// Measures so many minor upgrades by `palisade copy restart` under `pgbench` instead.
        #[arg(long, conflicts_with_all = ["budget", "throughput", "deaths", "hangs"])]
        restarts: Option<usize>,
        /// Compares the throughput of `pgbench` with replication by hand instead, in so many turns.
        #[arg(long, conflicts_with_all = ["deaths", "hangs"])]
        throughput: Option<usize>,
        /// Measures so many deaths and switchovers beside Patroni instead.
        #[arg(long, conflicts_with_all = ["budget", "throughput", "deaths", "hangs", "restarts", "load"])]
        patroni: Option<usize>,
        /// Measures so many deaths of each host instead.
        #[arg(long)]
        deaths: Option<usize>,
        /// Plays faults that the cluster has to repair alone instead.
        #[arg(long, conflicts_with = "deaths")]
        hangs: bool,
    },
    /// The main one of two sites loses power with its BMCs, returns, and gets its workloads back.
    Sites {
        /// How often.
        #[arg(long, default_value_t = 1)]
        times: usize,
        /// Writes of the database do not wait for its copy at the other site.
        #[arg(long = "async")]
        is_async: bool,
    },
    /// Drills in a row, whose programs are killed at random moments.
    Drills {
        /// How many.
        #[arg(long, default_value_t = 3)]
        count: usize,
        /// Repeats the choices of a run.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Measures so many real losses with and without a drill instead.
        #[arg(long, conflicts_with_all = ["count", "seed"])]
        losses: Option<usize>,
    },
    /// Drills of a service that is broken in five ways, each followed by one of the sound service.
    Verdicts {
        /// How many drills of the broken service.
        #[arg(long, default_value_t = 5)]
        count: usize,
        /// The first fault, from 0 to 4.
        #[arg(long, default_value_t = 0)]
        first: usize,
        /// Fail if a reported outage differs from that of the lab's client by more than 50 ms. This needs an idle machine.
        #[arg(long)]
        exact: bool,
    },
    /// The power returns, or fails again, at each second of a power-down and of the return.
    Ups {
        /// What happens.
        #[arg(value_delimiter = ',', default_value = "mains-return,battery-dies,low-again,dark-again")]
        turns: Vec<ups::PowerEvent>,
        /// The first second.
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// The last second.
        #[arg(long, default_value_t = 20)]
        to: u64,
    },
    /// A plan of ten steps, whose host dies in one step of each run.
    Plans {
        /// The steps in which it dies.
        #[arg(long, value_delimiter = ',', default_value = "1,2,3,4,5,6,7,8,9,10", value_parser = clap::value_parser!(u8).range(1..=10))]
        steps: Vec<u8>,
    },
    /// Runs one cluster through a long series of faults and administrative tasks, and checks "All is well" from outside.
    Year {
        /// How many events.
        #[arg(long, default_value_t = 60)]
        events: usize,
        /// Repeats the events of a run.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Breaks the rule of each judge on purpose instead, and fails if that judge does not notice it.
        #[arg(long, conflicts_with = "events")]
        broken: bool,
        /// Plays the events that the lines of the standard input name instead, and goes on after a failure.
        #[arg(long, conflicts_with_all = ["events", "broken"])]
        by_hand: bool,
        /// Only builds the image of the machines.
        #[arg(long, exclusive = true)]
        prepare: bool,
    },
    /// Plays the disasters of tests/MEASUREMENTS.md, and prints their table.
    Disasters {
        /// Only those whose name contains one of these texts.
        only: Vec<String>,
    },
    /// Leaves a cluster alone with every core loaded and counts suspicions.
    Quiet {
        /// How long.
        #[arg(long, default_value = "10min", value_parser = |text: &str| parse::parse_duration(text))]
        time: Duration,
        /// Which timings.
        #[arg(long, default_value = "fast")]
        profile: String,
    },
    /// Lists the tests with their tiers, weights, areas and last results. `sh tests/all.sh NAME...` runs some.
    List {
        #[command(flatten)]
        choice: TestSelection,
        /// Prints only their names for nextest.
        #[arg(long)]
        for_nextest: bool,
    },
    /// Downloads and builds what these tests need.
    Prepare(TestSelection),
    /// Names the tests that are red in the record, or have never run.
    Record {
        /// Prints the commit that new results get instead.
        #[arg(long)]
        commit: bool,
    },
    /// Boots virtual machines, and checks what needs a kernel of its own.
    Guests {
        /// The names of the checks.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Downloads and builds what these machines boot, so that they need not wait for it later.
    Images {
        /// Scenarios of machines.
        machines: Vec<String>,
        /// Also what guests boot.
        #[arg(long)]
        guests: bool,
    },
    /// Plays one scenario, and prints each step.
    Play {
        /// Its name.
        name: String,
    },
    /// Starts a lab for manual work, and keeps it until you interrupt it.
    Up {
        /// Its hardware.
        hardware: PathBuf,
    },
    /// Internal: removes a lab once its process has ended.
    #[command(hide = true)]
    Janitor {
        /// The lab's id.
        id: String,
    },
    /// Internal: the first process of a host.
    #[command(hide = true)]
    Host {
        /// The host's directory.
        dir: PathBuf,
    },
    /// Internal: the fake watchdog of a machine with systemd.
    #[command(hide = true)]
    Watchdog {
        /// The host's directory.
        dir: PathBuf,
    },
    /// Internal: the chassis of a BMC: get power, set power 0, ...
    #[command(hide = true)]
    Chassis {
        /// The host's directory.
        dir: PathBuf,
        /// The order.
        words: Vec<String>,
    },
    /// (of a workload) Start, stop, status or run.
    #[command(hide = true)]
    Workload {
        /// Its name.
        name: String,
        /// The order.
        order: String,
    },
    /// (of the hosts) The fence agent of the switch that they are plugged into.
    #[command(hide = true)]
    FencePort {
        /// How many ports each host has.
        links: usize,
    },
    /// Switches a host on or off by hand.
    #[command(hide = true)]
    Power {
        /// The host's directory.
        dir: PathBuf,
        /// on, off
        order: String,
    },
}

fn main() -> ExitCode {
    let Arguments { command } = Arguments::parse();
    match shell::own_program()
        .and_then(|_| {
            postgres::requested_version().map_or(Ok(()), |version| postgres::ensure_version(&version))
        })
        .and_then(|()| run(command))
    {
        Ok(code) => code,
        Err(error) => {
            eprintln!("lab: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Demo { stay: true, .. } => demo::playground::run()?,
        Command::Demo { records, .. } => demo::run(records)?,
        Command::DemoSteps { dir, steps } => demo::console::play_steps(&dir, &steps)?,
        Command::DemoEnter { dir, hosts, command } => demo::console::exec_on_host(&dir, &hosts, &command)?,
        Command::Backups { speed: Some(turns), mib, only, .. } => {
            backups::measure_speed(turns, mib, only.as_deref())?
        }
        Command::Backups { broken, seed, .. } => backups::run_interrupted(broken, seed)?,
        Command::Databases { deaths: Some(times), .. } => databases::measure_crashes(times)?,
        Command::Databases { throughput: Some(turns), .. } => throughput::run(turns)?,
        Command::Databases { patroni: Some(times), .. } => databases::patroni::run(times)?,
        Command::Databases { hangs: true, .. } => databases::run_unrepaired_faults()?,
        Command::Databases { load: Some(mib), .. } => databases::admin_tasks::measure_bulk_load(mib)?,
        Command::Databases { restarts: Some(times), .. } => databases::admin_tasks::measure_restarts(times)?,
        Command::Databases { rounds, seed, budget, slack, only_faults, .. } => {
            databases::rounds::run(rounds, seed, budget, slack, only_faults)?
        }
        Command::Sites { times, is_async } => sites::run(times, is_async)?,
        Command::Drills { losses: Some(times), .. } => drills::measure_real_losses(times)?,
        Command::Drills { count, seed, .. } => drills::run_interrupted(count, seed)?,
        Command::Verdicts { count, first, exact } => drill_verdicts::run(count, first, exact)?,
        Command::Ups { turns, from, to } => ups::run_at_each_second(&turns, from..to.saturating_add(1))?,
        Command::Plans { steps } => {
            plans::run_interrupted(&steps.into_iter().map(usize::from).collect::<Vec<_>>())?
        }
        Command::Year { prepare: true, .. } => year_of_events::prepare()?,
        Command::Year { broken: true, seed, .. } => year_of_events::run_sabotage(seed)?,
        Command::Year { by_hand: true, seed, .. } => year_of_events::run_interactive(seed)?,
        Command::Year { events, seed, .. } => year_of_events::run(events, seed)?,
        Command::Disasters { only } => disasters::run(&only)?,
        Command::Bench { recovery: true, deaths, .. } => return bench::run(deaths).map(exit_code_for),
        Command::Bench { clients: true, deaths, .. } => return clients::run(deaths).map(exit_code_for),
        Command::Bench { hangs: true, deaths, .. } => return hangs::run(deaths).map(exit_code_for),
        Command::Bench { failures: Some(only), deaths, .. } => {
            return failures::run(deaths, &only).map(exit_code_for);
        }
        Command::Bench { agent: true, .. } => {
            return Ok(exit_code_for(bench::measure_eight_hosts()? & bench::measure_many_parts()?));
        }
        Command::Bench { host: true, deaths, .. } => return host_resources::run(deaths).map(exit_code_for),
        Command::Bench { pacemaker: true, deaths, .. } => pacemaker::run(deaths)?,
        Command::Bench { witness: true, .. } => return bench::measure_witness().map(exit_code_for),
        Command::Bench { deaths, devices, .. } => {
            let cluster_benchmarks_passed = devices
                || (bench::run(deaths)?
                    & clients::run(deaths)?
                    & hangs::run(deaths)?
                    & failures::run(deaths, &[])?
                    & bench::measure_eight_hosts()?
                    & bench::measure_many_parts()?
                    & host_resources::run(deaths)?
                    & bench::measure_witness()?);
            let is_within_budget = cluster_benchmarks_passed & bench::measure_devices()?;
            scsi::run()?;
            return Ok(exit_code_for(is_within_budget));
        }
        Command::Quiet { time, profile } => {
            return quiet_run::run(&profile, time).map(exit_code_for);
        }
        Command::List { choice, for_nextest } => list(&choice, for_nextest)?,
        Command::Prepare(choice) => suite::run::prepare(&suite::selected_tests(&choice)?)?,
        Command::Record { commit: true } => {
            println!("{}", suite::results::commits()?.first().context("a commit")?)
        }
        Command::Record { .. } => {
            print!("{}", TestResults::read(&TestResults::path())?.summary(&suite::list()?))
        }
        Command::Guests { names } => guests::checks::run(&names)?,
        Command::Images { machines: names, guests } => {
            machines::prepare(&names)?;
            if guests {
                guests::checks::prepare()?;
            }
        }
        Command::Play { name } => scenario::play(&name)?,
        Command::Up { hardware } => run_until_interrupted(&hardware)?,
        Command::Janitor { id } => cleanup::run_janitor(&id)?,
        Command::Host { dir } => host_init::main(&dir)?,
        Command::Watchdog { dir } => watchdog::main(&dir)?,
        Command::Chassis { dir, words } => bmc::run_chassis_command(&dir, &words)?,
        Command::Workload { name, order } => {
            return workload::main(&name, &order).map(|code| ExitCode::from(u8::try_from(code).unwrap_or(1)));
        }
        Command::FencePort { links } => {
            return switch_ports::main(links).map(ExitCode::from);
        }
        Command::Power { dir, order } if order == "on" => power::LabMachine::load(&dir)?.switch_on()?,
        Command::Power { dir, .. } => power::LabMachine::load(&dir)?.switch_off()?,
    }
    Ok(ExitCode::SUCCESS)
}

fn exit_code_for(succeeded: bool) -> ExitCode {
    if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list(selection: &TestSelection, for_nextest: bool) -> Result<()> {
    let results = TestResults::read(&TestResults::path())?;
    let mut stdout = std::io::stdout().lock();
    for test in suite::selected_tests(selection)? {
        let TestLabel { tier, areas, weight, .. } = &test.label;
        let areas = areas.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let last_result = results.0.get(&test.name).map(ToString::to_string).unwrap_or_default();
        let line = format!("{:<40} {tier:<8} {weight:<7} {areas:<30} {last_result}", test.name);
        let line = if for_nextest { test.name_with_weight() } else { line };
        // Stop if the reader, such as `head`, has closed the pipe.
        if writeln!(stdout, "{}", line.trim_end()).is_err() {
            break;
        }
    }
    Ok(())
}

fn run_until_interrupted(hardware: &std::path::Path) -> Result<()> {
    let lab = Lab::build(&LabHardware::read(hardware)?)?;
    println!("{}: interrupt to take it down", lab.dir.display());
    for (host, machine) in &lab.machines {
        println!("  {host}: nsenter --target {} --all --wdns=/", machine.init_pid()?);
    }
    loop {
        wait::pause(Duration::from_secs(60));
    }
}
