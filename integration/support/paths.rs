//! Where tests find the program under test, the repository, and room for their files.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, thread};

/// The absolute path of the program under test.
///
/// Cargo does not build the program for the tests of another package, so a program in the target folder may be older
/// than its source. The caller therefore names the program: `.ci/tier` does so for tests, and Cargo for benchmarks.
pub fn sealblk_program() -> &'static str {
    static PROGRAM: LazyLock<String> = LazyLock::new(|| {
        let named = env::var("SEALBLK_PROGRAM").or_else(|_| env::var("CARGO_BIN_EXE_sealblk"));
        named.expect("no program to test: run `make test-only FILTER=NAME`, or set SEALBLK_PROGRAM to an absolute path")
    });
    &PROGRAM
}

/// The path of the running test in its program. Call this in the test's own thread.
pub fn this_test() -> String {
    thread::current().name().expect("the thread of a test").to_owned()
}

/// The root of this repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the folder above this package")
}

/// Cargo's target folder.
pub fn target_folder() -> PathBuf {
    // A test or a benchmark is TARGET/PROFILE/build/PACKAGE/HASH/out/NAME.
    let this_program = env::current_exe().expect("the path of this program");
    this_program.ancestors().nth(6).expect("the target folder").to_owned()
}

/// The folder for temporary files that Cargo calls `CARGO_TARGET_TMPDIR`. Cargo does not tell it to a library.
pub fn scratch_folder() -> PathBuf {
    target_folder().join("tmp")
}
