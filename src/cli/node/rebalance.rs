//! `sealblk node rebalance`: has copies moved from the fullest nodes to the emptiest, and waits for that.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;

use super::progress::{Progress, Transfer, largest_copy_bytes};
use crate::cli::site_args::{SiteAccess, SiteArgs, check_complete};
use crate::cli::{CliError, output, size, table, usage};
use manager::site::hosts::{Reading, label};
use manager::site::{Move, Standing};
use manager::words::counted;
use model::NodeName;
use process::wait;
use upkeep::choose_moves;
use upkeep::hosts::Judge;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RebalanceArgs {
    /// Only show which copies would move
    #[arg(long)]
    dry_run: bool,
    /// Return at once. The copies move in the background, and `sealblk node list` shows how many are left
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Call off the moves that have not begun
    #[arg(long, conflicts_with_all = ["dry_run", "no_wait"])]
    stop: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk node rebalance --dry-run
  sealblk node rebalance";

/// The copies that go from one node to another.
#[derive(Default)]
struct Flow {
    copies: usize,
    bytes: u64,
}

/// Runs `node rebalance`. The same command goes on with a rebalance that has not ended.
pub fn run(args: &RebalanceArgs) -> Result<(), CliError> {
    let mut access = args.site.open()?;
    if args.stop {
        access.store.remove_all_moves()?;
        return output::print("no further copy is moved. Moves that have begun go on to their end\n");
    }
    let reading = survey(&mut access)?;
    let mut moves = pending_moves(&reading);
    let is_new = moves.is_empty();
    if is_new {
        check_at_rest(&reading)?;
        moves = choose_moves(&reading.site, &reading.judge());
    }
    if is_new && !args.dry_run {
        let views = moves.iter().filter_map(|wish| reading.view_of(wish.volume));
        for view in access.give_consent(&reading.site, views.collect())? {
            log::warn!("{}: its only copy stays, as this host lacks its key", label(view));
            moves.retain(|wish| wish.volume != view.volume);
        }
    }
    let flows = flows_for_people(&reading, &moves);
    check_complete(reading)?;
    if moves.is_empty() {
        return output::print("nothing to move: no move would make the nodes more even\n");
    }
    if !is_new {
        output::print("A rebalance is under way, with these moves left:\n")?;
    }
    output::show(&flows)?;
    if args.dry_run {
        return Ok(());
    }
    if is_new {
        access.store.remove_all_moves()?;
        access.store.put_moves(&moves)?;
    }
    if args.no_wait {
        return output::print("upkeep moves these copies in the background\n");
    }
    let reading = await_end(&mut access)?;
    report(&reading, &moves)
}

fn survey(access: &mut SiteAccess) -> Result<Reading, CliError> {
    let mut reading = access.store.read()?;
    reading.survey(&access.tls.current(), &[]);
    access.store.find_stale_views(&mut reading.site)?;
    Ok(reading)
}

fn pending_moves(reading: &Reading) -> Vec<Move> {
    let ended = reading.judge().ended_moves;
    reading.site.moves.iter().filter(|wish| !ended.contains(wish)).cloned().collect()
}

/// Fails while a node is away, or has copies to give up. The repairs would change what is even.
fn check_at_rest(reading: &Reading) -> Result<(), CliError> {
    for (name, node) in &reading.site.nodes {
        let copies = reading.volumes_on(name).count();
        let reason = if node.is_leaving() && copies > 0 {
            "still has copies to give up: see `sealblk status`"
        } else if node.standing == Standing::Open && node.inventory().is_none() {
            "does not list its copies: see `sealblk status`"
        } else {
            continue;
        };
        return Err(CliError::NotRebalanced { node: name.clone(), reason });
    }
    Ok(())
}

/// A line for each pair of nodes.
fn flows_for_people(reading: &Reading, moves: &[Move]) -> String {
    let mut flows: BTreeMap<[&NodeName; 2], Flow> = BTreeMap::new();
    for wish in moves {
        let Some(view) = reading.view_of(wish.volume) else { continue };
        let flow = flows.entry([&wish.from, &wish.to]).or_default();
        flow.copies += 1;
        flow.bytes = flow.bytes.saturating_add(largest_copy_bytes(reading, view));
    }
    let mut rows = vec![["FROM", "TO", "COPIES", "DATA"].map(str::to_owned)];
    for ([from, to], flow) in flows {
        rows.push([from.to_string(), to.to_string(), flow.copies.to_string(), size::rounded(flow.bytes)]);
    }
    table::format(&rows)
}

/// Waits until no move is left, and logs the progress. Returns the state of the site at the end.
fn await_end(access: &mut SiteAccess) -> Result<Reading, CliError> {
    let mut progress = Progress::new();
    loop {
        let reading = survey(access)?;
        let moves = pending_moves(&reading);
        if moves.is_empty() {
            return Ok(reading);
        }
        let mut transfers = Vec::new();
        for wish in &moves {
            if let Some(view) = reading.view_of(wish.volume) {
                transfers.push(Transfer { view, from: &wish.from, to: Some(&wish.to) });
            }
        }
        progress.log(&reading, &transfers);
        wait::pause(INTERVAL);
    }
}

/// Says how many copies have moved. Fails if some have stayed.
fn report(reading: &Reading, moves: &[Move]) -> Result<(), CliError> {
    let mut moved = 0;
    let mut stayed = 0;
    for wish in moves {
        match reading.view_of(wish.volume) {
            Some(view) if wish.is_done(view) => moved += 1,
            Some(view) if !view.is_deleted() => stayed += 1,
            _ => {}
        }
    }
    let unit = if moved == 1 { "copy" } else { "copies" };
    output::print(&format!("moved {moved} {unit}\n"))?;
    if stayed == 0 { Ok(()) } else { Err(CliError::MovesCalledOff { moves: counted(stayed, "move") }) }
}

const INTERVAL: Duration = Duration::from_secs(1);
