//! Counts the good copies of a volume by asking them, before something else is deleted for their sake.

use std::time::{Duration, Instant};

use model::{CopyState, Member, View};
use replication_io::{each, transport};
use tls::Configs;

/// Counts the copies that `view` calls in sync, that answer now, and whose records agree with the view.
pub(crate) fn good_copies(view: &View, configs: &Configs) -> usize {
    let deadline = Instant::now() + ANSWER_TIME;
    let is_good = |Member { node, address, .. }: &Member| {
        let Ok((copy, _)) = transport::examine(address, node, configs, view.volume, deadline) else { return false };
        // A writer may have stored a view since.
        if copy.view.number > view.number {
            return copy.view.is_in_sync(node);
        }
        view.classify(node, Some(copy.position())) == CopyState::InSync
    };
    let in_sync = view.present().filter(|member| view.is_in_sync(&member.node)).collect();
    each(in_sync, is_good).into_iter().filter(|is_good| *is_good).count()
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
