//! `fio` on plain files, without a virtual disk between: the best that the kernel can do.
//!
//! It uses io_uring, with O_DIRECT on a disk and without on tmpfs, which is the page cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::Outcome;
use super::guest_memory::has_huge_pages;
use super::load::Sample;
use super::scratch::Program;
use super::workload::Workload;

/// Writes a new file with incompressible data. It writes as the benchmark will: direct writes over cached pages are slower.
pub fn fill(file: &Path, size: u64, direct: bool, folder: &Path) -> Outcome<()> {
    let fio = Fio { files: vec![file.to_owned()], size, direct, folder: folder.to_owned(), overhead: 0.0 };
    fio.job(&["--rw=write", "--bs=1M", "--iodepth=8", "--refill_buffers", "--fallocate=none", "--end_fsync=1"])?;
    Ok(())
}

/// Runs each workload on all its files at once, as a disk with so many copies has to.
pub struct Fio {
    files: Vec<PathBuf>,
    size: u64,
    direct: bool,
    folder: PathBuf,
    /// CPU seconds that fio needs to start and to report.
    overhead: f64,
}

impl Fio {
    pub fn new(files: Vec<PathBuf>, size: u64, direct: bool, folder: &Path) -> Outcome<Self> {
        let fio = Self { files, size, direct, folder: folder.to_owned(), overhead: 0.0 };
        let overhead = (0..3).map(|_| Ok(fio.job(&["--rw=read", "--bs=4k", "--number_ios=1"])?.0));
        let least = overhead.collect::<Outcome<Vec<f64>>>()?.into_iter().fold(f64::INFINITY, f64::min);
        Ok(Self { overhead: least, ..fio })
    }

    pub fn how(&self) -> String {
        format!("ioengine=io_uring direct={}", u8::from(self.direct))
    }

    pub fn run(&self, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        let pattern = match (workload.random, workload.write) {
            (true, false) => "randread",
            (true, true) => "randwrite",
            (false, false) => "read",
            (false, true) => "write",
        };
        let (cpu, result) = self.job(&[
            &format!("--rw={pattern}"),
            &format!("--bs={}", workload.bytes),
            &format!("--iodepth={}", workload.depth),
            &format!("--numjobs={}", workload.queues),
            &format!("--runtime={}ms", (seconds * 1000.0) as u64),
            "--time_based",
            "--group_reporting",
            if has_huge_pages() { "--iomem=mmaphuge" } else { "--iomem=malloc" },
        ])?;
        let part = &result[if workload.write { "write" } else { "read" }];
        let number = |value: &Value| value.as_f64().ok_or("fio's JSON is not as fio 3 writes it");
        let copies = self.files.len() as f64;
        let gib = number(&part["io_bytes"])? / copies / f64::from(1 << 30);
        Ok(Sample {
            operations: number(&part["iops"])? / copies,
            p50_us: number(&part["lat_ns"]["percentile"]["50.000000"])? / 1000.0,
            cpu_per_gib: (cpu - self.overhead).max(0.0) / gib,
        })
    }

    /// The CPU seconds of the whole process and fio's report. fio's own figure for CPU time leaves out the kernel threads
    /// of io_uring.
    fn job(&self, options: &[&str]) -> Outcome<(f64, Value)> {
        let output = self.folder.join("fio.json");
        let mut command = Command::new("fio");
        command
            .args(["--thread", "--ioengine=io_uring", "--norandommap", "--randrepeat=0"])
            .args(["--lat_percentiles=1", "--clat_percentiles=0", "--output-format=json"])
            .arg(format!("--output={}", output.display()))
            .arg(format!("--size={}", self.size))
            .arg(format!("--direct={}", u8::from(self.direct)))
            .args(options);
        for file in &self.files {
            command.arg("--name=job").arg(format!("--filename={}", file.display()));
        }
        let program = Program::start("fio-process", command, &self.folder, "fio")?;
        let cpu = program.finish()?;
        let report: Value = serde_json::from_str(&fs::read_to_string(&output)?)?;
        Ok((cpu, report["jobs"][0].clone()))
    }
}
