//! Backups and restores, in three parts. `pages` and `database` need root.
//!
//! | part | what it measures |
//! | --- | --- |
//! | `restic` | `sealblk backup` beside restic |
//! | `pages` | restores and imports of half-empty pages, beside those of random data |
//! | `database` | how much a backup stores after `pgbench`, beside how much has changed |
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `PARTS` | all | the parts to run, with commas between them |
//! | `ROUNDS` | 3 | how often each step is measured |
//! | `PROGRAM` | the one that Cargo builds | the `sealblk` to measure |
//! | `MIB` | 2048 | the size of the volume in `restic`, which is full of data that does not compress |
//! | `PAGES_MIB` | 512 | the size of the volume in `pages` |
//! | `SECTORS` | `512,4096` | the sector sizes in `pages` |
//! | `SCALE` | 20 | the scale of `pgbench`: each unit is 15 MiB of tables |

#![allow(clippy::disallowed_methods)]

mod database;
#[path = "../harness/mod.rs"]
mod harness;
mod pages;
mod restic;

use std::path::Path;
use std::process::Command;

use support::paths::sealblk_program;

use harness::{Outcome, machine, setting};

/// The settings that all parts share.
struct Settings {
    program: String,
    rounds: usize,
}

impl Settings {
    /// The program with these words, to be run in `folder`.
    fn command(&self, folder: &Path, words: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(words.split(' ')).current_dir(folder);
        command
    }
}

struct Part {
    name: &'static str,
    run: fn(&Settings) -> Outcome<()>,
}

fn main() -> Outcome<()> {
    let program = setting::text("PROGRAM")?.unwrap_or_else(|| sealblk_program().to_owned());
    let rounds = setting::number("ROUNDS", 3.0, 1.0, 100.0)? as usize;
    let settings = Settings { program, rounds };
    let parts = vec![
        Part { name: "restic", run: restic::run },
        Part { name: "pages", run: pages::run },
        Part { name: "database", run: database::run },
    ];
    println!("{}, Linux {}", machine::processor(), machine::kernel());
    for part in setting::chosen("PARTS", parts, |part| part.name)? {
        println!();
        (part.run)(&settings)?;
    }
    Ok(())
}

const MIB: usize = 1 << 20;
