//! The commit that a program is built from, which `sealblk --version` shows.
//!
//! This is a macro, because Cargo compiles a whole package again when its build script has run. A macro concerns only
//! the file that uses it: after a commit, that is the few lines of `src/main.rs`.

mod find;

use std::path::PathBuf;

use find::{head_file, of_archive, of_repository};
use proc_macro::TokenStream;

/// The commit of the calling package's repository, as text: `1a2b3c4d5e6f`, or `1a2b3c4d5e6f, changed` if files differ
/// from it. An archive knows the commit that it was made of. Otherwise the text is empty.
#[proc_macro]
pub fn git_commit(_: TokenStream) -> TokenStream {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let text = of_repository(&root).or_else(|| of_archive(&root)).unwrap_or_default();
    // Cargo compiles the caller again when a file that it includes has changed.
    let include = head_file(&root).map(|file| format!("const _: &[u8] = include_bytes!({file:?});"));
    format!("{{ {} {text:?} }}", include.unwrap_or_default()).parse().expect("the text is an expression")
}
