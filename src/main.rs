//! The `sealblk` command.

fn main() {
    sealblk::run(commit::commit!())
}
