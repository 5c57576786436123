//! Generates the messages and the dispatch of CSI from the specification's description, with `protoc`.

use std::io;

use tonic_prost_build::{Config, FileDescriptorSet};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={DESCRIPTION}");
    let mut config = Config::new();
    let description = config.load_fds(&[DESCRIPTION], &["spec"])?;
    config.skip_debug(messages_with_secrets(&description));
    // The specification's comments are not Markdown, and rustdoc would run their indented lines as tests.
    config.disable_comments(["."]);
    tonic_prost_build::configure()
        .build_client(false)
        .build_transport(false)
        .compile_fds_with_config(description, config)
}

/// The full names of the messages that must not implement `Debug`.
///
/// The specification marks secret fields with the option `csi_secret`, which prost does not read. Each such field is
/// named `secrets`, and a test in `src/messages.rs` fails if one is not.
fn messages_with_secrets(description: &FileDescriptorSet) -> Vec<String> {
    let mut names = Vec::new();
    for file in &description.file {
        for message in &file.message_type {
            if message.field.iter().any(|field| field.name() == "secrets") {
                names.push(format!(".{}.{}", file.package(), message.name()));
            }
        }
    }
    names
}

const DESCRIPTION: &str = "spec/csi.proto";
