//! A real guest on local disks is protected with `palisade guest add --copy`, and then lives on DRBD.

use super::hypervisor::LIMIT;
use super::pair::{HOSTS, Load, Pair};
use crate::guests::Rack;
use crate::guests::checks::expect;
use crate::lab::trouble::{Context, Result, Trouble};

const RUNS: &str = "virsh -q domstate shop | grep -q running";
const PROCESS: &str = "cat /os/run/libvirt/qemu/shop.pid";
/// The receiver has opened its copy, and its QEMU waits for the guest.
const IS_ARRIVING: &str = "grep -q ro:Primary/Primary /proc/drbd && test -e /os/run/libvirt/qemu/shop.pid";

/// What happens during a live migration.
#[derive(Clone, Copy, Debug)]
enum Fault {
    SenderDies,
    ReceiverDies,
    SendersAgentIsKilled,
    ReceiversAgentIsKilled,
    HostsPart,
}

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack, Load::Guest)?;
    protect(&mut pair).during("the guest is protected")?;
    migrate(&mut pair, 10).during("the guest migrates")?;
    lose_host(&mut pair).during("its host is lost")?;
    change_disks(&mut pair).during("its disks change")?;
    hand_back(&mut pair).during("the guest is handed back")
}

pub(in crate::guests::checks) fn with_faults(rack: &Rack) -> Result<()> {
    use Fault::{HostsPart, ReceiverDies, ReceiversAgentIsKilled, SenderDies, SendersAgentIsKilled};
    let mut pair = Pair::start(rack, Load::Guest)?;
    protect(&mut pair).during("the guest is protected")?;
    [SendersAgentIsKilled, ReceiversAgentIsKilled, SenderDies, ReceiverDies, HostsPart]
        .into_iter()
        .try_for_each(|fault| interrupt(&mut pair, fault).during(format!("{fault:?}")))
}

/// Runs a command that may take minutes.
fn run(pair: &mut Pair<'_>, host: usize, command: &str) -> Result<String> {
    let done = pair.guest(host)?.call_within(LIMIT, command)?;
    if done.code == Some(0) {
        return Ok(done.text);
    }
    Err(pair.with_story(&Trouble::new(format!("`{command}` has failed: {}", done.text))))
}

fn move_to(host: usize) -> Result<String> {
    Ok(format!("palisade workload move shop --to {} --reason test", HOSTS.get(host).during("a name")?))
}

/// Waits until the other host could take over. Returns the host of the guest.
fn settle(pair: &mut Pair<'_>) -> Result<usize> {
    let primary = pair.repair()?;
    let name = HOSTS.get(primary).during("a name")?;
    pair.wait(primary, &format!("{RUNS} && palisade status --before-reboot {name}"))?;
    let records = pair.has_all()?;
    println!("the guest runs on {name}, with all {records} records");
    Ok(primary)
}

fn protect(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 0, "define")?;
    pair.goes_on()?;
    let before = run(pair, 0, PROCESS)?;
    run(pair, 0, "palisade guest add shop --copy --yes")?;
    expect(run(pair, 0, PROCESS)? == before, || "the guest was restarted".to_owned())
}

fn migrate(pair: &mut Pair<'_>, times: usize) -> Result<()> {
    for _ in 0..times {
        let sender = settle(pair)?;
        run(pair, sender, &move_to(1 - sender)?)?;
        pair.wait(1 - sender, RUNS)?;
    }
    pair.goes_on()?;
    let boots = run(pair, 0, "records read | cut -d' ' -f2 | sort -u | wc -l")?;
    expect(boots.trim() == "1", || format!("the guest has booted {} times", boots.trim()))
}

fn lose_host(pair: &mut Pair<'_>) -> Result<()> {
    let primary = settle(pair)?;
    pair.switch_off(primary)?;
    pair.wait(1 - primary, RUNS)?;
    pair.goes_on()?;
    pair.has_all().map(drop)
}

fn change_disks(pair: &mut Pair<'_>) -> Result<()> {
    let primary = settle(pair)?;
    run(pair, primary, "palisade guest grow shop vda 16M --yes && palisade guest add-disk shop 4M --yes")?;
    settle(pair)?;
    run(pair, primary, &move_to(1 - primary)?)?;
    let sizes =
        run(pair, 1 - primary, "virsh -q 'domblkinfo shop vda; domblkinfo shop vdb' | grep Capacity")?;
    expect(sizes.contains("16777216") && sizes.contains("4194304"), || format!("the guest sees {sizes}"))
}

fn hand_back(pair: &mut Pair<'_>) -> Result<()> {
    let primary = settle(pair)?;
    run(pair, primary, "palisade guest remove shop --yes")?;
    pair.goes_on()?;
    let image = "/var/lib/libvirt/images/shop-vda.qcow2";
    let read = format!(
        "! grep -q cs: /proc/drbd && in-debian qemu-img convert -U -O raw {image} /root/raw && records read /os/root/raw"
    );
    let records = run(pair, primary, &read)?;
    pair.are_all_in(&records).map(drop)
}

fn interrupt(pair: &mut Pair<'_>, fault: Fault) -> Result<()> {
    let sender = settle(pair)?;
    let receiver = 1 - sender;
    pair.guest(sender)?.run(&format!("({} >/tmp/move.log 2>&1 &)", move_to(receiver)?))?;
    pair.wait(receiver, IS_ARRIVING)?;
    match fault {
        Fault::SenderDies => pair.switch_off(sender)?,
        Fault::ReceiverDies => pair.switch_off(receiver)?,
        Fault::SendersAgentIsKilled => kill_agent(pair, sender)?,
        Fault::ReceiversAgentIsKilled => kill_agent(pair, receiver)?,
        Fault::HostsPart => drop(pair.guest(sender)?.run("ip link set eth0 down")?),
    }
    pair.goes_on()?;
    println!("{fault:?}: writes go on");
    settle(pair).map(drop)
}

/// Returns when the migration is over. The other host is asked, because a host whose agent returns late is fenced.
fn kill_agent(pair: &mut Pair<'_>, host: usize) -> Result<()> {
    pair.restart_agent(host)?;
    pair.wait(1 - host, "! grep -q ro:Primary/Primary /proc/drbd")
}
