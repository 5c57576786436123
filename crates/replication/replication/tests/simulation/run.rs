//! One seed from beginning to end: faults for a while, then none, and at last a check of all copies.

use model::{FailureMode, MemberIndex};
use replication::open_limit::OpenLimit;
use replication::writer::{BelowMin, Repair, ResyncRate, ScrubPass, ScrubPlan, Time, WriterSettings};

use crate::faults;
use crate::random::Random;
use crate::world::{Checksums, Counts, SECTOR_BYTES, Scenario, World, name_of, number_of};

pub struct Outcome {
    pub error: Option<String>,
    pub trace: Vec<String>,
    pub simulated_us: u64,
    pub counts: Counts,
}

pub fn run(seed: u64, trace: bool) -> Outcome {
    run_in(seed, scenario(seed), trace)
}

pub fn run_in(seed: u64, scenario: Scenario, trace: bool) -> Outcome {
    let mut world = World::new(seed, scenario);
    world.trace = trace.then(Vec::new);
    world.note(|| format!("seed {seed}"));
    let error = live(&mut world).err();
    Outcome { error, trace: world.trace.take().unwrap_or_default(), simulated_us: world.now, counts: world.counts }
}

pub fn scenario(seed: u64) -> Scenario {
    let mut random = Random::new(!seed);
    let members = random.between(1, 4) as usize;
    let others = random.below(2) as usize;
    // Each feature has random numbers of its own, so that seeds without it do not change when it is added.
    let mut of_members = Random::new(!seed ^ 0x6d656d62657273);
    let wants_rot = crate::setting("ROT", 0) > 0 || crate::REGRESSIONS_WITH_ROT.contains(&seed);
    let rotten = seed.is_multiple_of(4) || wants_rot && seed % 16 != 9;
    // One seed in 16 has backups, and none of the regression seeds.
    let backups = (seed % 16 == 9).then(|| Random::new(!seed ^ 0x6261636b757073));
    // Three seeds in 14, and none of the regression seeds.
    let inheriting = matches!(seed % 14, 1 | 3 | 4).then(|| Random::new(!seed ^ 0x696e_6865_7269_7473));
    // Six seeds in 23, and none of the regression seeds.
    let has_snapshots = matches!(seed % 23, 5 | 8 | 9 | 12 | 16 | 20) || crate::setting("SNAPSHOTS", 0) > 0;
    let snapshots = has_snapshots.then(|| Random::new(!seed ^ 0x736e_6170_7368_6f74));
    // Four seeds in 19, and none of the regression seeds.
    let is_clone = seed % 19 < 4 && !crate::REGRESSIONS.contains(&seed) || crate::setting("CLONES", 0) > 0;
    let fills = is_clone.then(|| Random::new(!seed ^ 0x66_696c_6c73));
    // Two seeds in five, and none of the regression seeds.
    let runs_full = seed % 5 < 2 && !crate::REGRESSIONS.contains(&seed) || crate::setting("FULL", 0) > 0;
    let full_disks = runs_full.then(|| Random::new(!seed ^ 0x6675_6c6c));
    // Two seeds in three, and none of the regression seeds.
    let has_checksums = !seed.is_multiple_of(3) && !crate::REGRESSIONS.contains(&seed);
    let mut of_replicas = Random::new(!seed ^ 0x7265706c69636173);
    let changing = of_members.chance(50) && (!rotten || seed % 8 == 4);
    let mut of_reads = Random::new(!seed ^ 0x7265616473);
    let stale = of_reads.chance(30).then_some(of_reads);
    let mut of_frames = Random::new(!seed ^ 0x6672_616d_6573);
    let narrowing = of_frames.chance(30).then_some(of_frames);
    let others = if changing { others.max(of_members.between(1, 3) as usize) } else { others };
    let mut of_regions = Random::new(!seed ^ 0x72_6567_696f_6e73);
    let keeps_regions_open = of_regions.chance(75);
    let wide_bytes = *of_regions.pick(&[0, 16 << 10, 1 << 20]);
    let restless = random.chance(20);
    let away = restless || random.chance(25);
    let link_us = *random.pick(&[50, 300, 5_000]);
    Scenario {
        members,
        others: others.max(away.into()),
        away,
        restless,
        changing,
        thin: Random::new(seed ^ 0x7468_696e).chance(50),
        sectors: random.between(24, 64) as usize,
        region_sectors: *random.pick(&[4, 8, 16]),
        channels: random.between(1, 3) as u16,
        failure_mode: *random.pick(&[
            FailureMode::Hard,
            FailureMode::Soft,
            FailureMode::AlwaysOn,
            FailureMode::AtLeast(2),
        ]),
        link_us,
        uneven: random.chance(30),
        rotten,
        checksums: if has_checksums { Checksums::Kept } else { Checksums::None },
        troubled: *random.pick(&[0, 5, 30]),
        disk_us: *random.pick(&[50, 1_000, 5_000]),
        write_behind: *of_replicas.pick(&[0, 512, 4_096, 1 << 20]),
        keeps_regions_open,
        lease_ms: 3_000,
        stale,
        narrowing,
        inheriting,
        backups,
        snapshots,
        fills,
        full_disks,
        settings: WriterSettings {
            peer_timeout_us: 1_500_000,
            ping_interval_us: 400_000,
            below_min: *random.pick(&[BelowMin::Suspend, BelowMin::Suspend, BelowMin::Error]),
            store_retry_us: 100_000,
            intent_flush_interval_us: *random.pick(&[100_000, 1_000_000]),
            busy_writes: if seed.is_multiple_of(2) { 1 } else { 1000 },
            open_limit: OpenLimit { narrow_regions: *random.pick(&[3, 8, 100]), wide_bytes },
            unflushed_bytes_max: *random.pick(&[8_000, 100_000]),
            copy_chunk_bytes: *random.pick(&[512, 1024, 2048]),
            copies_in_flight_max: random.between(1, 4) as usize,
            scrub_block_bytes: 512,
            resync_rate: if seed.is_multiple_of(3) {
                ResyncRate { min: 20_000, max: 200_000 }
            } else {
                ResyncRate::UNBOUNDED
            },
        },
    }
}

/// The scenario of a seed for a test that causes its own faults.
pub fn calm_scenario(seed: u64) -> Scenario {
    let scenario = scenario_without_faults(seed);
    Scenario { link_us: 300, disk_us: scenario.disk_us.min(1_000), ..scenario }
}

/// The same with the seed's own speeds of links and disks.
pub fn scenario_without_faults(seed: u64) -> Scenario {
    let scenario = scenario(seed);
    Scenario {
        others: usize::from(scenario.away),
        restless: false,
        changing: false,
        uneven: false,
        rotten: false,
        checksums: Checksums::None,
        troubled: 0,
        stale: None,
        narrowing: None,
        fills: None,
        settings: WriterSettings { below_min: BelowMin::Suspend, ..scenario.settings },
        ..scenario
    }
}

/// Runs a test for `count` seeds, or for as many as the environment variable `setting` says.
pub fn each_seed(
    setting: &str,
    count: u64,
    scenario: fn(u64) -> Scenario,
    test: fn(&mut World, u64) -> Result<(), String>,
) {
    let first = crate::setting("FIRST_SEED", 1);
    for seed in first..first + seeds::count(setting, count) {
        let mut world = World::new(seed, scenario(seed));
        world.trace = (crate::setting("TRACE", 0) > 0).then(Vec::new);
        let lived = test(&mut world, seed);
        for line in world.trace.iter().flatten() {
            println!("{line}");
        }
        if let Err(error) = lived {
            panic!("seed {seed} failed: {error}");
        }
    }
}

fn live(world: &mut World) -> Result<(), String> {
    let turmoil = world.random.between(5_000_000, 40_000_000);
    world.begin_faults();
    world.begin_backups(turmoil);
    world.begin_snapshots();
    step(world, turmoil)?;
    world.end_snapshots();
    world.peace = true;
    faults::end(world);
    let end = world.now + 10_000_000;
    step(world, end)?;
    end_fill(world)?;
    if world.has_checksums() {
        // Lost sectors travel, so the copies come in sync with them.
        settle_with(world, |_| ())?;
    }
    settle(world)?;
    compare(world)?;
    settle(world)?;
    check_copies(world)?;
    read_everything(world)
}

pub fn step(world: &mut World, end: u64) -> Result<(), String> {
    if world.run_until(end) { Ok(()) } else { Err(world.error.clone().unwrap_or_default()) }
}

/// Waits until a clone needs its origin no more. Its guest runs.
pub fn end_fill(world: &mut World) -> Result<(), String> {
    let deadline = world.now + 120_000_000;
    while let Some(origin) = world.store.view.origin.clone() {
        if world.now > deadline {
            return Err(format!("two minutes after the last fault the clone has {origin:?}"));
        }
        world.hurry_fill();
        world.regain_lost();
        step(world, world.now + 500_000)?;
    }
    Ok(())
}

/// Stops the guests, and waits until nothing is under way. Fails if that takes too long.
pub fn settle(world: &mut World) -> Result<(), String> {
    settle_with(world, World::regain_lost)
}

/// Settles the world, and calls `help` again and again meanwhile.
fn settle_with(world: &mut World, help: impl Fn(&mut World)) -> Result<(), String> {
    let deadline = world.now + 120_000_000;
    loop {
        help(world);
        for process in world.processes.values_mut() {
            process.guest.quiet = true;
        }
        let busy = world.processes.values().find_map(|process| {
            let writer = &process.writer;
            (process.guest.in_flight() > 0 || !writer.is_settled()).then(|| {
                format!(
                    "{} requests wait, view {:?}, {:?}",
                    process.guest.in_flight(),
                    writer.view(),
                    writer.describe()
                )
            })
        });
        match busy {
            None if !world.processes.is_empty() => return Ok(()),
            // The last process may only now have found out that it was replaced, by one that has ended.
            None if world.now > deadline => return Err("nobody serves two minutes after the last fault".to_owned()),
            None => step(world, world.now + 500_000)?,
            Some(busy) if world.now > deadline => return Err(format!("two minutes after the last fault: {busy}")),
            Some(_) => step(world, world.now + 500_000)?,
        }
    }
}

/// Heals the copies: first by majority, then with trust in each copy in turn. After that no copy may be wrong.
fn compare(world: &mut World) -> Result<(), String> {
    settle(world)?;
    if world.scenario.rotten {
        world.decay_at_rest();
    }
    let mut members: Vec<MemberIndex> = world.store.view.in_sync().collect();
    let first = world.random.below(members.len() as u64) as usize;
    members.rotate_left(first);
    // A trusted copy cannot heal what it cannot read, so each gets its turn.
    let trusted = members.into_iter().map(Repair::Trust);
    for repair in std::iter::once(Repair::Majority).chain(trusted).chain([Repair::None]) {
        let pass = compare_everything(world, repair)?;
        world.check_agreed()?;
        if repair == Repair::None && (pass.left_bytes > 0 || pass.repaired_bytes > 0) {
            return Err(format!("something is wrong in the end: {pass:?}"));
        }
    }
    Ok(())
}

/// Scrubs until a pass has compared every copy completely. A slow copy may leave in the middle of one, and come back.
fn compare_everything(world: &mut World, repair: Repair) -> Result<ScrubPass, String> {
    let size = world.scenario.sectors as u64 * SECTOR_BYTES;
    let mut last = None;
    for _ in 0..PASSES_MAX {
        settle(world)?;
        let Some((&number, process)) = world.processes.iter_mut().next() else { continue };
        process.ended = None;
        // A pass that began among the faults may still be under way.
        if let Some(pass) = process.writer.scrub_progress() {
            world.with_writer(number, |writer, now| writer.cancel_scrub(now, pass.number));
        }
        if world.begin_scrub_pass(number, ScrubPlan { from: 0, repair, rate: u64::MAX, accepts_loss: false }).is_none()
        {
            continue;
        }
        let view = world.store.view.number;
        // A pass goes through each layer.
        let deadline = world.now + 20_000_000 + 8_000_000 * world.store.view.snapshots.len() as u64;
        let pass = loop {
            step(world, world.now + 100_000)?;
            match world.processes.get_mut(&number).map(|process| process.ended.take()) {
                Some(Some(pass)) => break pass,
                _ if world.now > deadline => {
                    let writer = world.processes.get(&number).map(|process| &process.writer);
                    return Err(format!("a scrub pass does not end: {:?}", writer.map(|writer| writer.describe())));
                }
                _ => {}
            }
        };
        let members = world.store.view.present().count();
        let everywhere = pass.compared.len() == members && pass.compared.values().all(|&bytes| bytes == size);
        let is_undisturbed = world.store.view.number == view;
        if everywhere || repair != Repair::None && pass.left_bytes > 0 && is_undisturbed {
            return Ok(pass);
        }
        last = Some(pass);
    }
    Err(format!("not everything can be compared in the end: {last:?}"))
}

pub fn check_copies(world: &World) -> Result<(), String> {
    // Removed copies may have any contents.
    let view = &world.store.view;
    let mut disks = Vec::new();
    for member in view.present() {
        let index = number_of(&member.node);
        match &world.nodes[index].disk {
            Some(disk) => disks.push((index, disk)),
            None => return Err(format!("node {index} is a member and has no copy")),
        }
    }
    for &(index, disk) in &disks {
        let (first, other) = disks[0];
        if disk.contents() != other.contents() {
            return Err(format!(
                "the copy of node {index} differs from that of node {first}:\n{:?}\n{:?}",
                disk.contents(),
                other.contents()
            ));
        }
        if !disk.layers.keys().copied().eq(view.layers()) {
            return Err(format!("the copy of node {index} has other layers than {view:?}: {:?}", disk.layers.keys()));
        }
        let serves = |layer| disk.accepted.as_ref()?.may_serve(&name_of(index), disk.checkpoint, layer).ok();
        if let Some(snapshot) = view.snapshots.iter().find(|snapshot| serves(snapshot.layer).is_none()) {
            return Err(format!("the copy of node {index} is settled and does not serve {snapshot:?}"));
        }
        if !disk.is_durable(0, world.scenario.sectors) {
            return Err(format!("the copy of node {index} is settled and not durable"));
        }
        if disk.rows.iter().any(|row| row.intent) {
            return Err(format!("the copy of node {index} is settled and has intents: {:?}", disk.rows));
        }
    }
    Ok(())
}

pub fn read_everything(world: &mut World) -> Result<(), String> {
    let Some(number) = world.processes.keys().next().copied() else { return Ok(()) };
    let (sectors, channels, now) = (world.scenario.sectors, world.scenario.channels, world.now);
    for sector in 0..sectors {
        if let Some(process) = world.processes.get_mut(&number) {
            let (channel, token, operation) = process.guest.read(sector, 1, channels, now);
            process.writer.submit(Time(now), channel, token, operation);
        }
    }
    world.drive_writer(number);
    // Connections may have to be made anew, more than once.
    for _ in 0..LAST_TRIES_MAX {
        step(world, world.now + 5_000_000)?;
        if world.processes.get(&number).is_some_and(|process| process.guest.in_flight() == 0) {
            return Ok(());
        }
    }
    Err("the last reads do not end".to_owned())
}

/// How often to wait for the last reads.
const LAST_TRIES_MAX: usize = 6;
/// How many passes may be disturbed.
const PASSES_MAX: usize = 20;
