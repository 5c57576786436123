//! The thread that changes the stored view: the store may be slow, and no request of the guest waits for this thread.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use super::shared::Shared;
use model::{View, ViewNumber};
use replication::writer::{StopReason, Swapped};
use view_store::{self, ViewStore, ViewStoreError};

/// A task for the thread that talks to the view's store.
pub(crate) enum Order {
    /// Replace the view numbered `current` with `next`.
    Swap { current: ViewNumber, next: Box<View> },
    /// Read the stored view.
    Reload,
    /// Store why the writer has stopped, and only then tell the rest of the process, which may end at once.
    Conclude(StopReason),
}

/// Carries out orders until the volume is closed, and passes each result to the writer.
pub(crate) fn run(shared: &Arc<Shared>, store: &mut dyn ViewStore, orders: &Receiver<Order>) {
    let mut last_error = String::new();
    let mut last_read_error = None;
    for order in orders {
        if shared.is_closing() {
            return;
        }
        let (current, next) = match order {
            Order::Swap { current, next } => (current, next),
            Order::Reload => {
                reload(shared, store, &mut last_read_error);
                continue;
            }
            Order::Conclude(reason) => {
                let own = shared.look(|state| state.writer.view().clone());
                if let Err(error) = store_verdict(store, &reason, &own) {
                    log::error!("cannot store that the volume must not be served: {error}");
                }
                shared.with_writer(None, |state, _| shared.announce_stop(state, reason));
                return;
            }
        };
        let result = match store.swap(current, &next) {
            Ok(view_store::Swap::Stored) => Swapped::Stored,
            Ok(view_store::Swap::Conflict(actual)) => Swapped::Conflict(Box::new(actual)),
            Err(error) => {
                let text = error.to_string();
                if last_error != text {
                    log::warn!("cannot store view {} of the list of copies: {text}", next.number);
                }
                last_error = text;
                match error {
                    ViewStoreError::Unknown { .. } => Swapped::Unknown,
                    _ => Swapped::Unavailable,
                }
            }
        };
        if matches!(result, Swapped::Stored) {
            last_error.clear();
        }
        shared.with_writer(None, |state, now| {
            let is_tried_again = matches!(result, Swapped::Unavailable | Swapped::Unknown);
            state.last_errors.store = if is_tried_again { Some(last_error.clone()) } else { None };
            state.writer.swapped(now, result);
        });
    }
}

/// Reads the stored view for the writer. `last_error` is the error of the read before, which is not logged again.
fn reload(shared: &Arc<Shared>, store: &mut dyn ViewStore, last_error: &mut Option<String>) {
    let stored = store.read_before_swap();
    let error = stored.as_ref().err().map(ToString::to_string);
    let has_changed = error != *last_error;
    if has_changed && let Some(text) = &error {
        match shared.look(|state| state.writer.view_to_come()) {
            Some((number, _)) => log::warn!("cannot store view {number} of the list of copies: {text}"),
            None => log::warn!("cannot read the list of copies: {text}"),
        }
    }
    last_error.clone_from(&error);
    shared.with_writer(None, |state, now| {
        // A store that can be read may still refuse every swap.
        if has_changed {
            state.last_errors.store = error;
        }
        state.writer.reloaded(now, stored.ok());
    });
}

/// Records in the stored view why a writer with the view `own` has stopped.
fn store_verdict(store: &mut dyn ViewStore, reason: &StopReason, own: &View) -> Result<(), ViewStoreError> {
    let mut stored = store.read()?;
    while let Some(next) = reason.recorded_in(&stored, own) {
        match store.swap(stored.number, &next)? {
            view_store::Swap::Stored => break,
            view_store::Swap::Conflict(actual) => stored = actual,
        }
    }
    Ok(())
}
