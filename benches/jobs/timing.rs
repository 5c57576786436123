//! Times a job from a quiet drive on, and `dd` for as many files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use crate::harness::Outcome;

/// One run of a job.
pub struct Timing {
    pub job: &'static str,
    pub seconds: f64,
    /// The processor time of the whole machine.
    pub cpu_seconds: f64,
    /// The time of `dd` just before.
    pub dd_seconds: Option<f64>,
}

/// How many times a job reads and writes the data of its disk.
#[derive(Clone, Copy)]
pub struct Files {
    pub read: usize,
    pub written: usize,
}

impl Timing {
    pub fn of(job: &'static str, work: impl FnOnce() -> Outcome<()>) -> Outcome<Timing> {
        rustix::fs::sync();
        fs::write("/proc/sys/vm/drop_caches", "1")?;
        let busy = busy_seconds()?;
        let began = Instant::now();
        work().map_err(|error| format!("{job}: {error}"))?;
        Ok(Timing {
            job,
            seconds: began.elapsed().as_secs_f64(),
            cpu_seconds: busy_seconds()? - busy,
            dd_seconds: None,
        })
    }
}

/// The time in which `dd` reads and writes so many copies of `image` in `folder` at once, with direct I/O and a sync.
pub fn dd_seconds(files: Files, image: &Path, folder: &Path) -> Outcome<f64> {
    let stored = folder.join("dd");
    if !stored.exists() {
        fs::copy(image, &stored)?;
    }
    let dd = |from: &Path, to: &Path, options: &[&str]| {
        let files = [format!("if={}", from.display()), format!("of={}", to.display())];
        Command::new("dd").args(files).args(["bs=8M", "status=none"]).args(options).spawn()
    };
    let written: Vec<PathBuf> = (0..files.written).map(|index| folder.join(format!("dd-{index}"))).collect();
    let timing = Timing::of("dd", || {
        let readers = (0..files.read).map(|_| dd(&stored, Path::new("/dev/null"), &["iflag=direct"]));
        let writers = written.iter().map(|file| dd(image, file, &["oflag=direct", "conv=fsync"]));
        let children: Vec<_> = readers.chain(writers).collect();
        for child in children {
            if !child?.wait()?.success() {
                return Err("it has failed".into());
            }
        }
        Ok(())
    })?;
    written.iter().try_for_each(fs::remove_file)?;
    Ok(timing.seconds)
}

/// The time that all processors have worked since the machine started.
fn busy_seconds() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks: Vec<f64> = stat.split_whitespace().skip(1).take(7).map(str::parse).collect::<Result<_, _>>()?;
    let [user, nice, system, _idle, _waiting, hard, soft] = ticks[..] else { return Err("/proc/stat is short".into()) };
    Ok((user + nice + system + hard + soft) / TICKS_PER_SECOND)
}

const TICKS_PER_SECOND: f64 = 100.0;
