//! Checks that three guests on DRBD fail over together when their host crashes, and keep all acknowledged
//! writes.

use std::time::Instant;

use super::guest::await_failover_ready;
use crate::guests::Rack;
use crate::guests::checks::host_pair::{HostPair, PairWorkload, check_all_present};
use crate::guests::checks::hypervisor::{ALLOW_SLOW_STARTS_COMMAND, run};
use crate::lab::error::{Context, Result};

/// The guests other than the main guest, which is named `shop`. Only `shop` can acknowledge writes on the
/// host's console, so these guests log to files, which are read just before the crash.
const OTHER_GUESTS: [&str; 2] = ["stock", "wiki"];

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::ManyGuests)?;
    run(&mut pair, 0, "define")?;
    for name in OTHER_GUESTS {
        run(&mut pair, 0, &format!("NAME={name} CONSOLE=file CONSOLE_PATH=/var/log/{name} define"))?;
    }
    for name in OTHER_GUESTS.into_iter().chain(["shop"]).rev() {
        println!("{name} gets its replica");
        run(&mut pair, 0, &format!("palisade guest add {name} --copy --yes"))?;
    }
    run(&mut pair, 0, ALLOW_SLOW_STARTS_COMMAND)?;
    await_failover_ready(&mut pair)?;
    let records_before_crash = OTHER_GUESTS.map(|name| read_acknowledged(&mut pair, 0, name));
    pair.switch_off(0)?;
    let begun = Instant::now();
    pair.await_writes_on(1, 1)?;
    for name in OTHER_GUESTS {
        pair.wait_for(1, &format!("grep -qs acknowledged /os/var/log/{name}"))?;
    }
    println!("all three guests write on the other host after {:.0?}", begun.elapsed());
    pair.check_all_records()?;
    for (name, records_before_crash) in OTHER_GUESTS.into_iter().zip(records_before_crash) {
        let expected_records = [records_before_crash?, read_acknowledged(&mut pair, 1, name)?].concat();
        let read = format!("records read $(virsh -q domblklist {name} | grep -o '/dev/drbd[0-9]*')");
        check_all_present(&expected_records, &run(&mut pair, 1, &read)?).context(name)?;
    }
    Ok(())
}

fn read_acknowledged(pair: &mut HostPair<'_>, host: usize, name: &str) -> Result<Vec<String>> {
    let records = run(pair, host, &format!("grep -oE '[0-9A-F]{{6}} [0-9A-F]{{8}}' /os/var/log/{name}"))?;
    Ok(records.lines().map(str::to_owned).collect())
}
