//! How many instructions the functions take through which every request goes. Counts do not drift with the machine.
//!
//! valgrind runs each of the [`functions`] N and 2 N times; the difference, divided by N, is one call. The cipher that is
//! counted is the portable one: valgrind knows no AVX-512.
//!
//! A function that has grown by more than 3 % since `benches/instructions.txt` was written fails the benchmark, unless
//! another compiler or valgrind wrote the file. `UPDATE=1 cargo bench --bench instructions` writes it anew.

#![allow(clippy::disallowed_methods)]

mod functions;
#[path = "../harness/mod.rs"]
mod harness;

use std::env;
use std::fs;
use std::path::Path;
use std::process::Command;

use functions::{FUNCTIONS, Function};
use harness::scratch::{self, Program, Scratch};
use harness::{Outcome, setting};

fn main() -> Outcome<()> {
    let arguments: Vec<String> = env::args().collect();
    match &arguments[1..] {
        // How this program calls itself under valgrind.
        [mode, index, calls, folder] if mode == CALL => {
            (FUNCTIONS[index.parse::<usize>()?].run)(calls.parse()?, Path::new(folder))
        }
        _ => count_all(),
    }
}

fn count_all() -> Outcome<()> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/instructions.txt");
    let before = fs::read_to_string(&file)?;
    let tools = format!("# {}; {}", version("valgrind")?, version("rustc")?);
    scratch::remove_on_signals()?;
    let scratch = Scratch::create(Path::new(env!("CARGO_TARGET_TMPDIR")), 1 << 20)?;
    let mut now = format!("{tools}\n");
    let mut grown = Vec::new();
    println!("\nInstructions of one call\n{tools}");
    for (index, Function { name, .. }) in FUNCTIONS.iter().enumerate() {
        let difference = count(index, 2 * CALLS, &scratch)? - count(index, CALLS, &scratch)?;
        let count = difference as f64 / CALLS as f64;
        now += &format!("{name:44} {count:8.0}\n");
        let before = before.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        let growth = before.map_or(f64::INFINITY, |before| count / before - 1.0);
        println!("{name:44} {count:8.0}  {:+5.1} %", growth * 100.0);
        if growth > GROWTH_MAX {
            grown.push(*name);
        }
    }
    if setting::text("UPDATE")?.is_some() {
        fs::write(&file, now)?;
    } else if !before.starts_with(&tools) {
        println!("benches/instructions.txt was written with other tools: compare with care");
    } else if !grown.is_empty() {
        return Err(format!("more instructions than before: {}; UPDATE=1 accepts them", grown.join(", ")).into());
    }
    Ok(())
}

/// The instructions of the whole program with so many calls of one function.
fn count(function: usize, calls: u64, scratch: &Scratch) -> Outcome<u64> {
    let folder = tempfile::tempdir_in(scratch.path())?;
    let report = folder.path().join("report");
    let mut command = Command::new("valgrind");
    command
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(format!("--log-file={}", report.display()))
        .arg(env::current_exe()?)
        .args([CALL, &function.to_string(), &calls.to_string()])
        .arg(folder.path())
        // The environment lies on the stack and would move it.
        .env_clear();
    Program::start("valgrind", command, folder.path(), "valgrind")?.finish()?;
    let report = fs::read_to_string(&report)?;
    let total = report.lines().find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok());
    Ok(total.ok_or_else(|| format!("valgrind printed no count:\n{report}"))?)
}

fn version(program: &str) -> Outcome<String> {
    let output = Command::new(program).arg("--version").output().map_err(|error| format!("{program}: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

const CALL: &str = "call";
/// Enough to make the differences between two starts of the program less than one instruction a call.
const CALLS: u64 = 2000;
const GROWTH_MAX: f64 = 0.03;
