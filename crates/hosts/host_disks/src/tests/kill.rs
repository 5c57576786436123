//! Kills a command of this thread at a chosen [point](crate::crash). No error handling of the command runs.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};

use super::world::World;
use crate::DiskError;

thread_local! {
    /// How many points the command may still pass. `None` if it is not to be killed.
    static POINTS_LEFT: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The payload of the panic that stands for a kill.
struct Killed;

/// Kills the command if its time has come.
pub fn point() {
    match POINTS_LEFT.take() {
        Some(0) => panic::resume_unwind(Box::new(Killed)),
        Some(left) => POINTS_LEFT.set(Some(left - 1)),
        None => {}
    }
}

/// Runs a command, and kills it after it has passed so many points. Returns false if the command has succeeded before.
pub fn after(points: usize, command: impl FnOnce() -> Result<(), DiskError>) -> bool {
    POINTS_LEFT.set(Some(points));
    let outcome = panic::catch_unwind(AssertUnwindSafe(command));
    POINTS_LEFT.set(None);
    match outcome {
        Ok(result) => {
            result.unwrap();
            false
        }
        Err(payload) if payload.is::<Killed>() => true,
        Err(payload) => panic::resume_unwind(payload),
    }
}

/// Kills a command at each of its points, each time on a new host, and has `go_on` deal with what is left.
pub fn at_each_point(
    set_up: impl Fn() -> World,
    command: impl Fn(&World) -> Result<(), DiskError>,
    mut go_on: impl FnMut(&World),
) {
    for points in 0.. {
        let world = set_up();
        if !after(points, || command(&world)) {
            assert!(points >= 4, "only {points} points were tried");
            return;
        }
        println!("killed after {points} points, with {:?}", world.files());
        go_on(&world);
    }
}

/// Returns a host on which a command was killed at its first point at which `has_come` holds.
pub fn as_soon_as(
    set_up: impl Fn() -> World,
    command: impl Fn(&World) -> Result<(), DiskError>,
    has_come: impl Fn(&World) -> bool,
) -> World {
    let mut points = 0;
    loop {
        let world = set_up();
        assert!(after(points, || command(&world)), "the moment has never come");
        if has_come(&world) {
            return world;
        }
        points += 1;
    }
}
