//! The `sealblk` command.

fn main() {
    sealblk::run(build_info::git_commit!())
}
