//! A member that loses large messages, as with a wrong MTU on the way. It connects and answers small messages, so it looks
//! healthy until it is sent data, again and again. The guest may wait for it only while its copy may be in sync.

use model::{FailureMode, MemberIndex};
use replication::writer::SyncState;

use crate::random::Random;
use crate::run::{self, step};
use crate::world::{Scenario, World, node_of};

#[test]
fn a_member_that_is_not_in_sync_never_delays_the_guest() {
    run::each_seed("NARROW_SEEDS", SEEDS, scenario, live);
}

fn scenario(seed: u64) -> Scenario {
    let scenario = run::calm_scenario(seed);
    Scenario { members: scenario.members.max(3), failure_mode: FailureMode::AlwaysOn, ..scenario }
}

fn live(world: &mut World, seed: u64) -> Result<(), String> {
    // There are no other faults.
    world.peace = true;
    let mut random = Random::new(seed ^ 0x6e_6172_726f_7700);
    step(world, 3_000_000)?;
    let (number, node) =
        world.processes.iter().map(|(&number, process)| (number, process.node)).next().ok_or("nobody")?;
    let others: Vec<usize> = (0..world.scenario.members).filter(|&other| other != node).collect();
    let ill = *random.pick(&others);
    let (to, from) = *random.pick(&[(true, false), (false, true), (true, true)]);
    for other in (0..world.nodes.len()).filter(|&other| other != ill) {
        world.narrow.extend(to.then_some((other, ill)));
        world.narrow.extend(from.then_some((ill, other)));
    }
    world.note(|| format!("large messages do not arrive to {to} or from {from} node {ill}"));
    watch(world, number, ill)?;
    world.heal_at(world.now);
    run::settle(world)?;
    run::check_copies(world)
}

/// Checks that the guest's requests do not wait while the ill member does not count.
fn watch(world: &mut World, number: u64, ill: usize) -> Result<(), String> {
    let end = world.now + ILL_US;
    let (mut counted, mut still_us) = (world.now, 0);
    while world.now < end {
        step(world, world.now + STEP_US)?;
        let process = world.processes.get(&number).ok_or("the writer has ended")?;
        let view = process.writer.view();
        let member = (0..view.members.len() as u8).map(MemberIndex).find(|&member| node_of(view, member) == ill);
        let member = member.ok_or("it is no member")?;
        let is_in_sync = |view: &model::View| view.in_sync().any(|other| other == member);
        let writer = &process.writer;
        let counts = writer.sync_state(member) > SyncState::Resyncing || writer.is_given_up(member);
        if counts || is_in_sync(view) || is_in_sync(&world.store.view) {
            counted = world.now;
        }
        let Some(since) = process.guest.waits_since() else { continue };
        if world.now - since > PATIENCE_US {
            still_us += STEP_US;
        }
        if world.now - since.max(counted) > PATIENCE_US {
            return Err(format!("at {} µs: a request waits since {since} for a member that does not count", world.now));
        }
    }
    if still_us > STILL_US_MAX {
        return Err(format!("requests waited for {still_us} µs of {ILL_US}"));
    }
    Ok(())
}

const SEEDS: u64 = 40;
const STEP_US: u64 = 10_000;
/// How long messages are lost.
const ILL_US: u64 = 30_000_000;
/// No request takes longer if all members that count are healthy.
const PATIENCE_US: u64 = 400_000;
/// The member counts each time it catches up, and may fail then. That happens up to five times, as the writer leaves it alone
/// for longer after each. Each time a request may wait for the peer timeout and for a change of the view.
const STILL_US_MAX: u64 = 10_000_000;
