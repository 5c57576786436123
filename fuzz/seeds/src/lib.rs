//! The seeds of the fuzz targets, `fuzz/corpus/TARGET/*.bin`, as tests use them, and the number of seeds of a simulator.

use std::fs;
use std::path::PathBuf;

/// Runs a target's function with each of its seeds, and counts those that it accepts.
pub fn count_accepted(target: &str, run: impl Fn(&[u8]) -> bool) -> usize {
    let files = fs::read_dir(folder(target)).unwrap().map(|file| file.unwrap().path());
    let seeds = files.filter(|path| path.extension().is_some_and(|extension| extension == "bin"));
    seeds
        .filter(|seed| {
            // The last line before a panic names the seed that caused it.
            println!("{}", seed.display());
            run(&fs::read(seed).unwrap())
        })
        .count()
}

/// Asserts that a seed holds what our own encoder writes today. With WRITE_SEEDS in the environment, writes it instead.
pub fn assert_seed(target: &str, name: &str, bytes: &[u8]) {
    let path = folder(target).join(name).with_extension("bin");
    if std::env::var_os("WRITE_SEEDS").is_some() {
        fs::create_dir_all(folder(target)).unwrap();
        fs::write(&path, bytes).unwrap();
    }
    let seed = fs::read(&path).unwrap_or_default();
    assert!(seed == bytes, "{} is out of date: run this test with WRITE_SEEDS=1", path.display());
}

fn folder(target: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "..", "corpus", target].iter().collect()
}

/// The number of seeds that a simulator runs: the value of the environment's `variable`, or else `usual`. With
/// `SAMPLE=1`, as in `make test`, it is a tenth of `usual`.
pub fn count(variable: &str, usual: u64) -> u64 {
    if let Ok(text) = std::env::var(variable) {
        return text.parse().unwrap_or_else(|_| panic!("{variable} is no number: {text:?}"));
    }
    let wants_few = std::env::var("SAMPLE").is_ok_and(|value| value == "1");
    if wants_few { usual.div_ceil(10) } else { usual }
}
